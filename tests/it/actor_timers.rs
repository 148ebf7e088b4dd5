//! Timers of actors.

use std::time::{Duration, SystemTime};

use distribute::ActorContext;
use distribute::actor::Exit;
use kit::{World, millis, secs, within};
use tokio::time::{Instant, sleep};

#[derive(Default)]
struct Clock {
    next: Option<Instant>,
    period: Duration,
    ticks: Vec<Instant>,
    ends: Option<SystemTime>,
}

/// The type and `self` come from a macro.
macro_rules! clock {
    ($type:ty) => {
        #[distribute::actor]
        impl $type {
            fn start(&mut self, delay: Option<Duration>, period: Duration) {
                self.next = delay.map(|delay| Instant::now() + delay);
                self.period = period;
            }

            fn take_ages(&mut self) -> Vec<u64> {
                self.ticks.drain(..).map(|tick| tick.elapsed().as_secs()).collect()
            }

            #[timer(at = self.next)]
            async fn tick(&mut self) {
                self.ticks.push(Instant::now());
                self.next = self.next.map(|next| next + self.period);
                sleep(millis(10)).await;
            }

            #[timer(at = self.ends)]
            fn end(&self, context: &ActorContext<ClockMessage>) {
                assert!(Some(SystemTime::now()) >= self.ends);
                context.stop();
            }
        }
    };
}

clock!(Clock);

#[tokio::test(start_paused = true)]
async fn timer_repeats_backs_off_and_is_cancelled() {
    let node = World::new(1).node("a", 1).await;
    let actor = node.spawn(Clock::default()).await.unwrap();
    let clock = ClockClient::new(&node, &actor);
    for (delay, period, ages) in [(Some(2), 3, &[8, 5, 2][..]), (Some(1), 0, &[9, 8, 6, 2]), (None, 1, &[])] {
        clock.start(delay.map(secs), secs(period)).await.unwrap();
        sleep(millis(10_500)).await;
        assert_eq!(clock.take_ages().await.unwrap(), ages);
    }

    // This timer is always overdue.
    clock.start(Some(secs(0)), millis(1)).await.unwrap();
    sleep(secs(1)).await;
    assert!(clock.take_ages().timeout(millis(30)).await.unwrap().len() >= 90);
    within(secs(1), node.shutdown()).await;
}

#[tokio::test]
async fn timer_follows_the_clock_of_the_system() {
    let node = World::new(1).node("a", 1).await;
    for ends in [SystemTime::UNIX_EPOCH, SystemTime::now() + millis(50)] {
        let actor = node.spawn(Clock { ends: Some(ends), ..Clock::default() }).await.unwrap();
        assert_eq!(within(secs(60), actor.wait()).await, Exit::Stopped);
    }
}
