//! One application in use, through the events of ordinary operation. Each *cell* is one kind of work during one event.
//!
//! `application` has the programs, `site` their machines, `events` the events, and `oracle` the rules.

mod application;
mod events;
mod ledger;
mod oracle;
mod site;

use std::collections::BTreeMap;
use std::sync::Mutex;

use kit::{millis, secs};
use tokio::time::{Instant, sleep};

use self::events::{Expected, Step};
use self::ledger::Row;
use self::oracle::{RECOVERY, Run, STEADY_TIME};
use self::site::{Layout, Site};

/// Runs the application with an event, or without one.
fn run(seed: u64, layout: Layout, event: impl AsyncFnOnce(&mut Site) -> Expected) -> Run {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let mut site = Site::start(seed, layout).await;
        sleep(millis(10_300)).await;
        let expected = event(&mut site).await;
        let ended = Instant::now();
        sleep(RECOVERY + STEADY_TIME).await;
        site.ledger.set_open(false);
        sleep(application::LONG_JOB + secs(5)).await;
        let idle = site.measure_idle().await;
        let rows = site.ledger.take();
        site.shut_down().await;
        Run { expected, ended, rows, idle }
    })
}

fn check(layout: Layout, event: impl AsyncFn(&mut Site) -> Expected) {
    static WITHOUT_EVENT: Mutex<BTreeMap<(u64, Layout), Run>> = Mutex::new(BTreeMap::new());
    let mut faults = Vec::new();
    // With this seed, already the outage of 5 s lets the shop be declared dead.
    for seed in kit::test_env::seeds(2..3) {
        let with_event = run(seed, layout, &event);
        let mut usual = WITHOUT_EVENT.lock().unwrap();
        let usual = usual.entry((seed, layout)).or_insert_with(|| run(seed, layout, events::nothing));
        for row in Row::ALL {
            if let Err(fault) = with_event.check_row(row, usual) {
                faults.push(format!("seed {seed}, {row:?}: {fault}"));
            }
        }
        if let Err(fault) = with_event.check_idle(usual) {
            faults.push(format!("seed {seed}: {fault}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

macro_rules! columns {
    ($($(#[$mark:meta])* $name:ident: $layout:ident, $event:ident($($argument:expr),*);)*) => {
        $(#[test]
        $(#[$mark])*
        fn $name() {
            check(Layout::$layout, async |site| events::$event(site, $($argument),*).await);
        })*
    };
}

columns! {
    deployment_of_one_server_after_the_other: Apart, rolling_restart();
    #[ignore = "slow"]
    deployment_of_all_nodes_together: Apart, restart_together();
    #[ignore = "slow"]
    deployment_of_one_more_server: Apart, one_more_server();
    #[ignore = "slow"]
    deployment_of_all_roles_on_one_node: OneNode, restart_together();

    power_cut_then_store_seed_others: Apart, power_cut([Step::Store, Step::Seed, Step::Others], secs(10));
    #[ignore = "slow"]
    power_cut_then_store_others_seed: Apart, power_cut([Step::Store, Step::Others, Step::Seed], secs(10));
    #[ignore = "slow"]
    power_cut_then_seed_store_others: Apart, power_cut([Step::Seed, Step::Store, Step::Others], secs(10));
    #[ignore = "slow"]
    power_cut_then_others_store_seed: Apart, power_cut([Step::Others, Step::Store, Step::Seed], secs(120));
    #[ignore = "slow"]
    power_cut_then_seed_others_store: Apart, power_cut([Step::Seed, Step::Others, Step::Store], secs(120));
    #[ignore = "slow"]
    power_cut_then_others_seed_store: Apart, power_cut([Step::Others, Step::Seed, Step::Store], secs(10));
    #[ignore = "slow"]
    power_cut_with_a_late_network: Apart, late_network();

    #[ignore = "slow"]
    store_pauses_for_less_than_a_lease: Apart, store_pauses(secs(2));
    #[ignore = "slow"]
    store_pauses_for_more_than_a_lease: Apart, store_pauses(secs(8));

    #[ignore = "slow"]
    shop_is_offline_for_3_seconds_during_an_upload: Apart, shop_is_offline_during_an_upload(secs(3));
    #[ignore = "slow"]
    shop_is_offline_for_5_seconds: Apart, shop_is_offline(secs(5));
    shop_is_offline_for_20_seconds: Apart, shop_is_offline(secs(20));
    #[ignore = "slow"]
    shop_is_offline_for_15_minutes: Apart, shop_is_offline(secs(900));
    #[ignore = "slow"]
    worker_is_offline_for_20_seconds: Apart, worker_is_offline(secs(20));

    #[ignore = "slow"]
    calling_and_subscribing_shop_pauses_for_3_seconds: Apart, shop_pauses(secs(3));
    calling_and_subscribing_shop_pauses_for_12_seconds: Apart, shop_pauses(secs(12));
    #[ignore = "slow"]
    calling_and_subscribing_shop_pauses_for_60_seconds: Apart, shop_pauses(secs(60));
    #[ignore = "slow"]
    server_pauses_for_3_seconds: Apart, server_pauses(secs(3));
    server_pauses_for_12_seconds: Apart, server_pauses(secs(12));
    #[ignore = "slow"]
    server_pauses_for_60_seconds: Apart, server_pauses(secs(60));
    #[ignore = "slow"]
    worker_pauses_for_3_seconds: Apart, worker_pauses(secs(3));
    worker_pauses_for_12_seconds: Apart, worker_pauses(secs(12));
    #[ignore = "slow"]
    worker_pauses_for_60_seconds: Apart, worker_pauses(secs(60));

    #[ignore = "slow"]
    pair_is_cut_both_ways: Apart, pair_is_cut(true);
    #[ignore = "slow"]
    pair_is_cut_one_way: Apart, pair_is_cut(false);
    #[ignore = "slow"]
    member_of_the_gate_is_cut_off: Apart, member_of_the_gate_is_cut_off();

    #[ignore = "slow"]
    address_changes_while_running: Apart, nats_change_their_ports();
    #[ignore = "slow"]
    address_changes_between_two_runs: Apart, server_moves();
    #[ignore = "slow"]
    address_in_the_name_of_the_worker_changes: Apart, worker_moves();

    #[ignore = "slow"]
    neighbour_key_is_stuck: Apart, stuck_key();
    #[ignore = "slow"]
    neighbour_key_is_busy: Apart, busy_key();
    #[ignore = "slow"]
    neighbour_jobs_fail: Apart, failing_jobs();
    #[ignore = "slow"]
    neighbour_reader_is_stuck: Apart, stuck_reader();
    #[ignore = "slow"]
    neighbour_child_fails: Apart, failing_child();
    #[ignore = "slow"]
    neighbour_device_floods: Apart, flooding_device();

    #[ignore = "slow"]
    disk_is_full: Apart, full_disk();
    #[ignore = "slow"]
    memory_budget_is_small: SmallMemory, many_idle_queues();
    #[ignore = "slow"]
    path_is_below_the_offered_rate: Apart, slow_path();

    #[ignore = "slow"]
    operator_restores_a_backup: Apart, restore();
    #[ignore = "slow"]
    operator_removes_a_server: Apart, server_is_drained();
    #[ignore = "slow"]
    operator_revokes_another_device: Apart, revocation();
    #[ignore = "slow"]
    operator_mistypes_the_store: Apart, mistyped_store();
}

/// The events that reach a replicated store. Its own tests have full disks and restored backups.
#[cfg(feature = "replicated")]
mod with_voters {
    use super::*;

    columns! {
        #[ignore = "slow"]
        deployment_of_one_server_after_the_other: Voters, rolling_restart();
        #[ignore = "slow"]
        deployment_of_all_nodes_together: Voters, restart_together();
        #[ignore = "slow"]
        deployment_of_one_more_server: Voters, one_more_server();
        #[ignore = "slow"]
        power_cut_then_seed_others: Voters, power_cut([Step::Store, Step::Seed, Step::Others], secs(120));
        #[ignore = "slow"]
        power_cut_then_others_seed: Voters, power_cut([Step::Store, Step::Others, Step::Seed], secs(10));
        #[ignore = "slow"]
        power_cut_with_a_late_network: Voters, late_network();
        #[ignore = "slow"]
        pair_is_cut_both_ways: Voters, pair_is_cut(true);
        #[ignore = "slow"]
        pair_is_cut_one_way: Voters, pair_is_cut(false);
        #[ignore = "slow"]
        neighbour_key_is_busy: Voters, busy_key();
        #[ignore = "slow"]
        operator_removes_a_server: Voters, server_is_drained();
    }
}
