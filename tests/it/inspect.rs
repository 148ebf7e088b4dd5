//! Inspection and management of a node by another one.

use std::assert_matches;

use distribute::actor::from_fn;
use distribute::discovery::Seed;
use distribute::election::Voters;
use distribute::error::{AuthError, CallError, ConnectError};
use distribute::inspect::{InspectionClient, NodeInfo, PageRequest};
use distribute::manage::ManagementClient;
use distribute::membership::MemberState;
use distribute::message::Envelope;
use distribute::trust::AllowList;
use distribute::{ActorContext, Config, Cookie, Group, Method, Name, Node, NodeName};
use kit::{World, down, ip, next, secs};

const DESK: Name<String> = Name::new("desk");

#[tokio::test(start_paused = true)]
async fn node_describes_itself_and_its_view() {
    let world = World::new(1);
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    b.ready().await.unwrap();
    let idle = from_fn((), async |(): &mut (), _: String, _: &ActorContext<String>| {});
    let desk = b.spawn(idle).named(DESK).in_group(Group::new("desks")).await.unwrap();
    let election = b.election("cron", Voters::new(1, [b.name()]).in_memory(1)).await.unwrap();
    let leadership = election.campaign().await.unwrap();

    let inspection = InspectionClient::new(&a, b.name());
    let all = PageRequest::default;
    let node = inspection.node().await.unwrap();
    assert_eq!((&node.id, &*node.cluster, node.ready), (&b.id(), "default", true));
    assert_eq!(node.issues, [""; 0]);
    assert!(node.limits.iter().all(|limit| limit.used <= limit.max && limit.exceeded == 0), "{:?}", node.limits);

    let members = inspection.members(all()).await.unwrap().items;
    let members: Vec<_> = members.into_iter().map(|member| (member.id, member.state)).collect();
    assert_eq!(members, [(a.id(), MemberState::Alive), (b.id(), MemberState::Alive)]);
    let sessions = inspection.sessions(all()).await.unwrap().items;
    assert_eq!((sessions.len(), &sessions[0].peer), (1, &a.id()));
    assert!(sessions[0].mtu >= Some(1200) && sessions[0].requests_received >= 3, "{sessions:?}");
    assert!(inspection.metrics().await.unwrap()["distribute_calls_handled_total"] >= 4.0);

    assert_eq!(inspection.activity().await.unwrap().calls_handled, 0, "inspection is not counted");

    for (owner, count) in [(&a, 0), (&b, 1)] {
        let mut request = all();
        request.owner = Some(owner.name().clone());
        assert_eq!(inspection.names(request).await.unwrap().items.len(), count);
    }
    let names = inspection.names(all()).await.unwrap().items;
    assert_eq!((names.len(), &*names[0].name, &names[0].owner), (1, "desk", desk.id()));
    let groups = inspection.groups(all()).await.unwrap().items;
    assert_eq!((groups.len(), &*groups[0].name, &groups[0].node, groups[0].members), (1, "desks", &b.id(), 1));
    let mailboxes = inspection.mailboxes(all()).await.unwrap().items;
    assert!(mailboxes.iter().any(|mailbox| mailbox.id == *desk.id() && mailbox.actor.is_some()), "{mailboxes:?}");
    let elections = inspection.elections(all()).await.unwrap().items;
    assert_eq!((&*elections[0].name, &elections[0].leader), ("cron", &Some(b.name().clone())));
    assert_eq!(elections[0].token, Some(leadership.token()));

    assert!(inspection.ping(a.name().to_string()).await.unwrap().is_ok());
    let unknown = inspection.ping("c@10.0.0.3".to_owned()).await.unwrap();
    assert_eq!(unknown, Err("not a member in the view of this node".to_owned()));
}

/// The event log continues where the previous page ended.
#[tokio::test(start_paused = true)]
async fn events_of_a_node_can_be_followed() {
    let world = World::new(2);
    let (a, b) = world.pair_without_probes().await;
    let c = world.node_without_probes("c", 3).await;
    let inspection = InspectionClient::new(&a, b.name());
    let mut request = PageRequest::default();
    let page = inspection.events(request.clone()).await.unwrap();
    assert!(
        page.items.iter().any(|event| (&*event.message, &*event.subject) == ("session started", &*a.id().to_string()))
    );

    let mut sessions = kit::Sessions::of(&b);
    c.connect(b.name()).await.unwrap();
    c.shutdown().await;
    while next(&mut sessions).await != down(&c.id(), distribute::node::DisconnectReason::Left) {}
    request.after = page.next;
    let page = inspection.events(request).await.unwrap();
    let about_c = page.items.iter().filter(|event| event.subject == c.id().to_string());
    let messages: Vec<_> = about_c.map(|event| &*event.message).filter(|text| text.starts_with("session")).collect();
    assert_eq!(messages, ["session started", "session ended"]);
}

/// A list that is longer than a page continues on the next one, with groups of the same name on several nodes.
#[tokio::test(start_paused = true)]
async fn long_lists_are_divided_into_pages() {
    let world = World::new(3);
    let a = world.node("a", 1).await;
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    let mut mailboxes = Vec::new();
    for node in [&a, &b] {
        node.ready().await.unwrap();
        for group in ["x", "y", "z"] {
            let mailbox = node.mailbox::<()>();
            node.groups().join(Group::parse(group).unwrap(), &mailbox).unwrap();
            mailboxes.push(mailbox);
        }
    }
    for group in ["x", "y", "z"] {
        while a.groups().count(Group::<()>::parse(group).unwrap()) < 2 {
            tokio::time::sleep(kit::millis(10)).await;
        }
    }
    let inspection = InspectionClient::new(&b, a.name());
    let mut request = PageRequest::default();
    request.limit = 4;
    let first = inspection.groups(request.clone()).await.unwrap();
    request.after = first.next;
    let second = inspection.groups(request).await.unwrap();
    let items: Vec<_> = first.items.iter().chain(&second.items).map(|item| (&*item.name, item.node.clone())).collect();
    let expected: Vec<_> = ["x", "y", "z"].into_iter().flat_map(|name| [(name, a.id()), (name, b.id())]).collect();
    assert_eq!((items, second.next), (expected, None));
}

#[tokio::test(start_paused = true)]
async fn methods_are_listed_in_pages_without_those_of_the_library() {
    let world = World::new(7);
    let (a, b) = world.pair().await;
    let method = |name: &str| Method::<u64, ()>::parse(name).unwrap();
    for name in ["z", "a", "m"] {
        b.handle(method(name), async |_| {}).unwrap();
    }
    a.call(b.name(), method("z"), 1).await.unwrap();
    let (inspection, mut request) = (InspectionClient::new(&a, b.name()), PageRequest::default());
    request.limit = 2;
    let first = inspection.methods(request.clone()).await.unwrap();
    request.after = first.next;
    let second = inspection.methods(request).await.unwrap();
    let calls = first.items.iter().chain(&second.items).map(|method| (&*method.name, method.latency.count()));
    assert_eq!((calls.collect(), second.next.is_none()), (vec![("a", 0), ("m", 0), ("z", 1)], true));
    assert_eq!(inspection.scopes().await.unwrap(), [""]);
    assert_eq!(inspection.activity().await.unwrap().calls_handled, 1, "inspection is not counted");
}

/// The removed member was only partitioned, so it returns with its name.
#[tokio::test(start_paused = true)]
async fn dead_member_is_removed_on_all_members_and_can_return() {
    let world = World::new(8);
    let mut config = Config::default();
    config.management = true;
    let a = world.builder("a", 1).config(config).start().await.unwrap();
    let b = world.builder("b", 2).join(a.name()).start().await.unwrap();
    let c = world.builder("c", 3).join(a.name()).start().await.unwrap();
    c.ready().await.unwrap();
    let desk = c.mailbox();
    c.registry().register(DESK, &desk).await.unwrap();
    let wait_for = async |state| {
        for node in [&a, &b] {
            let id = c.id();
            let listed = node.membership().wait_until(move |all| all.iter().any(|m| m.id == id && m.state == state));
            listed.timeout(secs(120)).await.unwrap();
        }
    };
    let force_leave = |on: &Node| ManagementClient::new(&b, on.name()).force_leave(c.id());
    wait_for(MemberState::Alive).await;
    assert!(force_leave(&a).await.unwrap().unwrap_err().contains("is alive"));

    world.network.partition(&[ip(1), ip(2)], &[ip(3)]);
    wait_for(MemberState::Dead).await;
    assert_matches!(force_leave(&b).await, Err(CallError::NoSuchMethod(_)), "its management is off");
    assert_eq!(force_leave(&a).await.unwrap(), Ok(()));
    wait_for(MemberState::Left).await;
    assert!(a.health().is_healthy());

    world.network.heal_all();
    wait_for(MemberState::Alive).await;
    assert_eq!(b.registry().wait_for(DESK).timeout(secs(60)).await.unwrap().id(), &desk.id());
}

#[tokio::test(start_paused = true)]
async fn node_at_an_address_is_identified_without_a_session() {
    let world = World::new(9);
    let b = world.node("b", 2).await;
    let _stranger = world.with_cookie(Cookie::generate()).builder("stranger", 3).start().await.unwrap();
    let allowed = AllowList::new().name("other@10.0.0.4".parse().unwrap());
    let tool = world.builder("tool", 1).hidden().allow(allowed).start().await.unwrap();
    let identify = |hosts: &[u8]| {
        world.network.set_dns("nodes.test", &hosts.iter().copied().map(ip).collect::<Vec<_>>());
        tool.identify(Seed::Dns { host: "nodes.test".to_owned(), port: 4370 })
    };
    assert_eq!(identify(&[9, 3, 2]).await.as_ref(), Ok(b.name()));
    assert_eq!(tool.connect(b.name()).await, Err(AuthError::NotAllowed.into()));
    assert_eq!((b.sessions(), b.membership().members().len()), (Vec::new(), 1));
    assert_eq!(identify(&[3, 9]).await, Err(AuthError::WrongCookie.into()));
    assert_eq!(identify(&[9]).timeout(secs(1)).await, Err(ConnectError::Timeout(secs(1))));
    assert_matches!(identify(&[]).await, Err(ConnectError::LookupFailed { .. }));
}

#[tokio::test(start_paused = true)]
async fn inspection_can_be_turned_off() {
    let world = World::new(4);
    let mut config = Config::default();
    config.inspection = false;
    let (a, b) = (world.node("a", 1).await, world.builder("b", 2).config(config).start().await.unwrap());
    let refused = InspectionClient::new(&a, b.name()).node().await;
    assert_matches!(refused, Err(CallError::NoSuchMethod(_)));
}

#[tokio::test(start_paused = true)]
async fn only_inspection_of_members_is_forwarded() {
    let world = World::new(5);
    let (a, stranger) = world.pair().await;
    let home = world.builder("home", 3).outbound_only().join(a.name()).start().await.unwrap();
    home.handle(Method::<(), ()>::new("private"), async |()| {}).unwrap();
    home.ready().await.unwrap();
    let tool = world.builder("tool", 4).hidden().start().await.unwrap();
    let inspection = InspectionClient::new(&tool, a.name());
    let forward = async |to: &NodeName, method: &str| {
        inspection.forward(to.clone(), method.to_owned(), Envelope::new(&()).unwrap()).await.unwrap()
    };

    let response = forward(home.name(), InspectionClient::NODE.name()).await.unwrap();
    assert_eq!(response.decode::<NodeInfo>().unwrap().id, home.id());
    assert_eq!(inspection.activity().await.unwrap().calls_made, 0);
    for method in ["private", InspectionClient::FORWARD.name()] {
        assert_eq!(forward(home.name(), method).await.unwrap_err(), "method cannot be forwarded");
    }
    assert!(forward(stranger.name(), InspectionClient::NODE.name()).await.unwrap_err().starts_with("not a member"));
    home.drain().await;
    assert!(forward(home.name(), InspectionClient::NODE.name()).await.is_err());
    assert_eq!(inspection.activity().await.unwrap().errors, 0, "a tool causes no errors");
}

#[tokio::test(start_paused = true)]
async fn unused_inspection_has_no_task() {
    let world = World::new(6);
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let mut config = Config::default();
    config.inspection = false;
    let at_start = tasks();
    let _without = world.builder("a", 1).config(config).start().await.unwrap();
    let with_one_node = tasks();
    let _with = world.node("b", 2).await;
    assert_eq!(tasks() - with_one_node, with_one_node - at_start);
}
