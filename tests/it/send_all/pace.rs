//! Slow members of a group whose messages have different sizes.

use super::*;

/// Sends rounds of one long message and many short ones, and returns the longest wait.
async fn send_mixed(room: &Room, messages: u32, round: u32, long: usize) -> Duration {
    let mut longest = Duration::ZERO;
    for number in 0..messages {
        let size = if number % round == round - 1 { long } else { 100 };
        longest = longest.max(room.longest_wait(number..number + 1, size).await);
    }
    longest
}

#[tokio::test(start_paused = true)]
async fn long_messages_let_no_short_ones_into_a_full_mailbox() {
    let mut config = config_without_probes();
    config.mailbox_capacity = 200;
    let room = Room::new(2, config).await;
    let reader = spawn_reader(room.join(1).await, 600, millis(400));
    let longest = send_mixed(&room, 600, 50, 70_000).await;
    assert!(longest < secs(2), "{longest:?}");
    reader.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sender_queues_for_a_slow_member_whose_node_has_no_memory() {
    let mut config = config_without_probes();
    config.flow_control.window_budget = 1 << 20;
    let room = Room::new(2, config).await;
    let unread: Vec<Mailbox<Bytes>> = (0..4).map(|_| room.nodes[1].mailbox()).collect();
    for mailbox in &unread {
        let address = mailbox.address().bind(&room.nodes[0]);
        while timeout(secs(2), address.send(value(0, 60_000))).await.is_ok() {}
    }
    let reader = spawn_reader(room.join(1).await, 200, millis(400));
    let longest = send_mixed(&room, 200, 50, 3_000_000).await;
    assert!(longest < secs(2), "{longest:?}");
    reader.await.unwrap();
}
