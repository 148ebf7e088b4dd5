use super::*;

/// Each of its parts has 8 MiB.
const SUM: usize = 208 * MIB;

/// Returns a limit with its setting one below, at, and one above the default: first without a memory budget, then with one.
fn around_default(field: fn(&mut Config) -> &mut usize, limit: fn(&Limits) -> usize) -> [[usize; 3]; 2] {
    let default = *field(&mut Config::default());
    [None, Some(SUM)].map(|memory_budget| {
        [default - 1, default, default + 1].map(|value| {
            let mut config = Config { memory_budget, max_message_size: MIB, ..Config::default() };
            *field(&mut config) = value;
            let limits = Limits::resolve(&config);
            assert_eq!(Limits::resolve(&config.with_scaled_budgets()), limits);
            limit(&limits)
        })
    })
}

#[test]
fn changed_limit_of_handlers_also_applies_to_streams() {
    let of_node = |limit| around_default(|it| &mut it.max_handlers, limit);
    assert_eq!(of_node(|it| it.calls.streams), [[4095, 32_768, 4097]; 2]);
    assert_eq!(of_node(|it| it.calls.system), [[4096, 4096, 4097]; 2]);
    assert_eq!(of_node(|it| it.calls.library_streams), [[32_768; 3]; 2]);
    let of_peer = |limit| around_default(|it| &mut it.rpc.max_handlers_per_peer, limit);
    assert_eq!(of_peer(|it| it.calls_per_peer.streams), [[2047, 16_384, 2049]; 2]);
    assert_eq!(of_peer(|it| it.calls_per_peer.system), [[2048, 2048, 2049]; 2]);
    assert_eq!(of_peer(|it| it.calls_per_peer.library_streams), [[16_384; 3]; 2]);
}

#[test]
fn changed_settings_of_flows_change_the_limits_of_peers() {
    let flows = |limit| around_default(|it| &mut it.flow_control.max_mailboxes_per_peer, limit);
    assert_eq!(flows(|it| it.flows), [[8191, 1 << 20, 8193]; 2]);
    let messages = around_default(|it| &mut it.flow_control.initial_window, |it| it.mailbox_messages);
    assert_eq!(messages, [[0, 1024, 1024]; 2]);
    let bursts = around_default(|it| &mut it.flow_control.send_buffer_size, |it| it.holds_bursts.into());
    assert_eq!(bursts, [[0, 1, 1]; 2]);
}

#[test]
fn memory_budget_scales_only_unchanged_budgets() {
    let mib =
        |default: usize, scaled: usize| [default, scaled].map(|it| [default * MIB - 1, it * MIB, default * MIB + 1]);
    let windows = around_default(|it| &mut it.flow_control.window_budget, |it| it.pool(Pool::MailboxWindows));
    assert_eq!(windows, mib(256, 16));
    let sent = around_default(|it| &mut it.flow_control.large_message_budget, |it| it.pool(Pool::SentData));
    assert_eq!(sent, mib(256, 8));
    let windows = |limit| around_default(|it| &mut it.flow_control.window_budget_per_peer, limit);
    assert_eq!(windows(|it| it.window_budget_per_peer), mib(64, 64));
    let large = |limit| around_default(|it| &mut it.flow_control.large_message_budget_per_peer, limit);
    assert_eq!(large(|it| it.frames_per_peer), mib(32, 2));
    assert_eq!(large(|it| it.reserve_per_peer), mib(32, 32));

    let send_windows = [None, Some(SUM)].map(|memory_budget| {
        [-1, 0, 1].map(|change| {
            let mut config = Config { memory_budget, max_message_size: MIB, ..Config::default() };
            config.quic.send_window = config.quic.send_window.saturating_add_signed(change);
            Limits::resolve(&config).send_window
        })
    });
    assert_eq!(send_windows, mib(64, 4));
}

#[test]
fn defaults_in_a_released_file_count_as_unchanged() {
    let config: Config = serde_json::from_str(include_str!("../../../tests/compat/files/0.1.2/config.json")).unwrap();
    let expected = Config { memory_budget: Some(256 * MIB), ..Config::default() };
    assert_eq!(Limits::resolve(&config), Limits::resolve(&expected));
    assert_eq!(config.lowered_limits(), []);
}

/// `Node::config` of version 0.1.6 returns the share of this budget, which has no effect on the limit.
#[test]
fn stored_share_of_the_window_budget_counts_as_unchanged() {
    let mut config = Config { memory_budget: Some(SUM), max_message_size: MIB, ..Config::default() };
    config.flow_control.window_budget_per_peer = 4 * MIB;
    assert_eq!(Limits::resolve(&config).window_budget_per_peer, 64 * MIB);
}

#[test]
fn only_raised_settings_that_lower_a_limit_are_reported() {
    let check = |field: fn(&mut Config) -> &mut usize, limit: usize| {
        let default = *field(&mut Config::default());
        let reported = [default - 1, default, default + 1, limit - 1, limit].map(|value| {
            let mut config = Config { memory_budget: Some(26 * 150 * MIB), ..Config::default() };
            *field(&mut config) = value;
            config.lowered_limits().pop().map(|it| (it.from, it.to))
        });
        assert_eq!(reported, [None, None, Some((limit, default + 1)), Some((limit, limit - 1)), None]);
    };
    check(|it| &mut it.max_handlers, 32_768);
    check(|it| &mut it.rpc.max_handlers_per_peer, 16_384);
    check(|it| &mut it.flow_control.max_mailboxes_per_peer, 1 << 20);
    check(|it| &mut it.flow_control.window_budget, 300 * MIB);
    check(|it| &mut it.flow_control.large_message_budget, 600 * MIB);
}
