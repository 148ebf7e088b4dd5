use super::check::MIB;
use super::*;

#[test]
fn default_config_is_valid() {
    assert_eq!(Config::default().validate(), Ok(()));
}

#[test]
fn out_of_range_config_value_is_rejected() {
    let check = |max_mtu| Config::with(|config| config.quic.max_mtu = max_mtu).validate().is_ok();
    assert_eq!([1199, 1200, 6500, 6501].map(check), [false, true, true, false]);
    let error = Config::with(|config| config.quic.message_streams = 17).validate().unwrap_err();
    assert_eq!(error.to_string(), "quic.message_streams must be between 1 and 16");
}

/// A change of one plain field does not make the configuration invalid.
#[test]
fn grouped_limits_follow_raised_plain_fields() {
    let config = Config::with(|config| {
        config.idle_timeout = LONGEST;
        config.max_sessions = 1 << 20;
    });
    assert_eq!(config.validate(), Ok(()));
    assert_eq!((config.quic_idle_timeout(), Limits::resolve(&config).known_peers), (LONGEST.mul_f64(1.5), 1 << 20));

    let default = Config::default();
    assert_eq!(default.quic_idle_timeout(), default.quic.idle_timeout);
    assert_eq!(Limits::resolve(&default).known_peers, default.connection.max_known_peers);
}

#[test]
fn window_budget_of_the_node_may_be_below_that_of_a_peer() {
    assert_eq!(Config::with(|config| config.flow_control.window_budget = 32 << 20).validate(), Ok(()));
}

#[test]
fn config_error_names_path_and_rule() {
    let error = Config::with(|config| config.membership.probe_timeout = LONGEST).validate().unwrap_err();
    assert_eq!(error.field(), "membership.probe_timeout");
    assert_eq!(error.to_string(), "membership.probe_timeout must be below membership.probe_interval");
}

#[test]
fn config_presets_are_valid() {
    for config in [Config::lan(), Config::wan(), Config::local()] {
        assert_eq!(config.validate(), Ok(()));
    }
    assert_eq!(Config::lan(), Config::default());
}

/// Dead members must be remembered until no update can revive them.
#[test]
fn too_short_retention_of_dead_members_is_rejected() {
    let secs = Duration::from_secs;
    let config = |max_members, dead_retention| {
        Config::with(|config| {
            config.membership.max_members = max_members;
            config.membership.dead_retention = dead_retention;
        })
    };
    // The minimum suspicion is 4 s for up to ten members. The maximum is six times as long, plus two syncs. Above
    // ten members it grows with the logarithm.
    for (members, least) in [(2, 84), (10, 84), (100, 108), (1_000, 132), (10_000, 156)] {
        assert!(config(members, secs(least)).validate().is_ok(), "{members}");
        let error = config(members, secs(least) - Duration::from_millis(1)).validate().unwrap_err();
        assert!(error.to_string().starts_with("membership.dead_retention must not be below"), "{error}");
    }
}

/// Indirect probes need a part of the interval.
#[test]
fn probe_timeout_must_be_shorter_than_interval() {
    let ms = Duration::from_millis;
    let check = |timeout| Config::with(|config| config.membership.probe_timeout = timeout).validate().is_ok();
    assert_eq!([ms(0), ms(1), ms(999), ms(1000)].map(check), [false, true, true, false]);
}

#[test]
fn out_of_range_membership_settings_are_rejected() {
    let works = |change: fn(&mut Config)| Config::with(change).validate().is_ok();
    let within: [fn(&mut Config); 9] = [
        |c| c.membership.indirect_probes = 0,
        |c| c.membership.indirect_probes = 32,
        |c| c.membership.max_health_score = 0,
        |c| c.membership.suspicion_multiplier = 1,
        |c| (c.membership.max_suspicion_multiplier, c.membership.dead_retention) = (100, LONGEST),
        |c| c.membership.suspicion_confirmations = 0,
        |c| c.membership.gossip_to_dead_time = c.membership.dead_retention,
        |c| c.membership.max_members = 1 << 18,
        |c| (c.membership.kept_connections, c.membership.max_publications) = (1, 1 << 16),
    ];
    for (at, change) in within.into_iter().enumerate() {
        assert!(works(change), "{at}");
    }
    let beyond: [fn(&mut Config); 14] = [
        |c| c.membership.probe_interval = Duration::ZERO,
        |c| c.membership.probe_interval = Duration::MAX,
        |c| c.membership.indirect_probes = 33,
        |c| c.membership.max_health_score = 101,
        |c| c.membership.suspicion_multiplier = 0,
        |c| (c.membership.max_suspicion_multiplier, c.membership.dead_retention) = (101, LONGEST),
        |c| c.membership.retransmit_multiplier = 0,
        |c| c.membership.suspicion_confirmations = 33,
        |c| c.membership.gossip_fanout = 0,
        |c| c.membership.gossip_to_dead_time = c.membership.dead_retention + Duration::from_nanos(1),
        |c| c.membership.max_members = 1,
        |c| c.membership.max_members = usize::MAX,
        |c| c.membership.kept_connections = 0,
        |c| c.membership.max_publications = 0,
    ];
    for (at, change) in beyond.into_iter().enumerate() {
        assert!(!works(change), "{at}");
    }
}

/// Checks the last valid and the first invalid value of each setting.
#[test]
fn out_of_range_registry_settings_are_rejected() {
    let works = |change: &dyn Fn(&mut Config)| Config::with(change).validate().is_ok();
    let tick = Duration::from_nanos(1);
    let within: [&dyn Fn(&mut Config); 7] = [
        &|c| c.registry.arbiter_timeout = c.registry.timeout - tick,
        &|c| (c.registry.timeout, c.registry.grant_timeout) = (LONGEST, LONGEST),
        &|c| c.registry.max_names = c.registry.max_entries_per_peer,
        &|c| c.registry.max_entries_per_peer = c.registry.max_entries,
        &|c| {
            (c.registry.max_names, c.registry.max_claims, c.registry.max_tombstones, c.registry.max_monitors_per_peer) =
                (1, 1, 1, 1)
        },
        &|c| c.registry.replication_window = 16 * 1024,
        &|c| c.registry.replication_window = 1 << 30,
    ];
    for (at, change) in within.into_iter().enumerate() {
        assert!(works(change), "{at}");
    }
    let beyond: [&dyn Fn(&mut Config); 14] = [
        &|c| c.registry.arbiter_timeout = c.registry.timeout,
        &|c| c.registry.arbiter_timeout = Duration::ZERO,
        &|c| c.registry.handover_timeout = Duration::ZERO,
        &|c| c.registry.grant_timeout = c.registry.timeout - tick,
        &|c| c.registry.grant_timeout = LONGEST + tick,
        &|c| c.registry.resolver_timeout = Duration::ZERO,
        &|c| c.registry.sync_interval = Duration::ZERO,
        &|c| c.registry.max_names = c.registry.max_entries_per_peer + 1,
        &|c| c.registry.max_entries_per_peer = c.registry.max_entries + 1,
        &|c| c.registry.max_names = 0,
        &|c| c.registry.max_claims = 0,
        &|c| c.registry.max_monitors_per_peer = 0,
        &|c| c.registry.replication_window = 16 * 1024 - 1,
        &|c| c.registry.replication_window = (1 << 30) + 1,
    ];
    for (at, change) in beyond.into_iter().enumerate() {
        assert!(!works(change), "{at}");
    }
}

#[test]
fn out_of_range_election_settings_are_rejected() {
    let works = |change: &dyn Fn(&mut Config)| Config::with(change).validate().is_ok();
    let tick = Duration::from_nanos(1);
    assert!(works(&|c| c.election.heartbeat_interval = c.election.lease_duration / 3));
    assert!(!works(&|c| c.election.heartbeat_interval = c.election.lease_duration / 3 + tick));
    assert!(!works(&|c| c.election.heartbeat_interval = Duration::ZERO));
    assert!(works(&|c| c.election.lease_duration = LONGEST) && !works(&|c| c.election.lease_duration = LONGEST + tick));
    assert!(
        works(&|c| c.election.max_clock_drift_ppm = 200_000) && !works(&|c| c.election.max_clock_drift_ppm = 200_001)
    );
    assert!(works(&|c| c.election.max_elections = 1) && !works(&|c| c.election.max_elections = 0));
    assert!(works(&|c| c.election.max_elections = 4096) && !works(&|c| c.election.max_elections = 4097));
}

/// A buffer of size zero would block all senders, and a semaphore cannot count to `usize::MAX`.
#[test]
fn zero_and_unlimited_buffers_are_rejected() {
    for (value, works) in [(0, false), (1, true), (511 * MIB, true), (1 << 30, usize::BITS > 32), (usize::MAX, false)] {
        for config in [
            Config::with(|config| config.flow_control.send_buffer_size = value),
            Config::with(|config| config.flow_control.large_send_buffer_size = value),
        ] {
            assert_eq!(config.validate().is_ok(), works, "{config:?}");
        }
    }
    let config = Config::with(|config| {
        config.flow_control.large_message_budget_per_peer = usize::MAX;
        config.flow_control.large_message_budget = usize::MAX;
    });
    assert!(config.validate().is_err());
}

#[test]
fn sizes_must_fit_the_semaphores_of_a_32_bit_system() {
    let fields: [fn(&mut Config) -> &mut usize; 5] = [
        |c| &mut c.max_message_size,
        |c| &mut c.flow_control.large_message_budget_per_peer,
        |c| &mut c.flow_control.send_buffer_size,
        |c| &mut c.flow_control.large_send_buffer_size,
        |c| &mut c.flow_control.mailbox_capacity_bytes,
    ];
    for field in fields {
        for (size, fits) in [(511 * MIB, true), (511 * MIB + 1, false)] {
            let mut config = Config::with(|config| config.flow_control.large_message_budget = 1 << 30);
            *field(&mut config) = size;
            assert_eq!(config.validate_permits(u32::MAX as usize >> 3).is_ok(), fits);
            assert_eq!(config.validate().is_ok(), fits || usize::BITS > 32);
        }
    }
}

#[test]
fn settings_are_read_through_serde() {
    let read = |text: &str| serde_json::from_str::<Config>(text).map_err(|error| error.to_string());
    let expected = Config::with(|config| {
        config.call_timeout = Duration::from_millis(1500);
        config.quic.idle_timeout = Duration::from_secs(150);
        config.quic.congestion_control = CongestionControl::Cubic;
    });
    let text = r#"{"call_timeout": " 1.5 s", "quic": {"idle_timeout": "2m 30s", "congestion_control": "cubic"}}"#;
    assert_eq!(read(text), Ok(expected));
    let written = serde_json::to_string(&Config::wan()).unwrap();
    assert!(!written.contains("nanos"), "{written}");
    assert_eq!(read(&written), Ok(Config::wan()));
    for text in [r#"{"timeuot": 1}"#, r#"{"rpc": {"timeuot": 1}}"#] {
        assert!(read(text).unwrap_err().starts_with("unknown field `timeuot`"));
    }
    for value in ["5", r#""5""#, r#""-5s""#, r#""5M""#, r#""1,5s""#, r#""""#] {
        assert!(read(&format!(r#"{{"call_timeout": {value}}}"#)).unwrap_err().contains("a duration with a unit"));
    }
}
