//! Output of the tool about clients, mailboxes and methods.

use distribute::node::NodeBuilder;
use distribute::rpc::StreamSender;
use distribute::{Cookie, Method, Name, Node};
use serde_json::json;

use crate::{Cluster, texts};

impl Cluster {
    pub(crate) fn member(&self, name: &str) -> NodeBuilder {
        Node::member(name, Cookie::load(self.file("cookie")).unwrap())
    }

    /// Starts a node in this process that joins the first one.
    pub(crate) async fn join(&self, builder: NodeBuilder) -> Node {
        let node = builder.join(&self.nodes[0].name).start().await.unwrap();
        node.ready().await.unwrap();
        node
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_clients_are_only_in_the_json_and_with_all() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let client = || cluster.member("job@127.0.0.1:0").client();
    let nodes = [cluster.join(client()).await, cluster.join(client()).await];
    let member = cluster.join(cluster.member("b@127.0.0.1:0")).await;
    for node in [&nodes[0], &member] {
        node.shutdown().await;
    }
    cluster.until("members", |members| texts(members, "state").iter().filter(|state| **state == "Left").count() == 2);
    let [finished, running, member] = [&nodes[0], &nodes[1], &member].map(|node| node.name().as_str());
    for command in ["members", "top --once --interval 0.1"] {
        let (_, out, _) = cluster.run(command);
        let has_row = |name: &str| out.lines().any(|line| line.starts_with(&format!("{name} ")));
        assert_eq!([finished, running, member].map(has_row), [false, true, true], "{out}");
    }
    assert!(cluster.run("members --all").1.contains(finished));
    assert_eq!(texts(&cluster.json("ping job"), "node"), [running]);
}

#[tokio::test(flavor = "multi_thread")]
async fn mailboxes_have_their_names_of_all_scopes() {
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "");
    let node = cluster.join(cluster.member("b@127.0.0.1:0").scope("eu")).await;
    let [named, _unnamed] = [node.mailbox::<u64>(), node.mailbox()];
    node.registry().register(Name::new("orders"), &named).await.unwrap();
    node.registry().in_scope("eu").unwrap().register(Name::new("desk"), &named).await.unwrap();
    let names: Vec<_> = cluster.json("mailboxes b").iter().map(|mailbox| mailbox["names"].clone()).collect();
    assert_eq!(names, [json!([{ "name": "orders", "scope": "" }, { "name": "desk", "scope": "eu" }]), json!([])]);
    let (_, out, _) = cluster.run("mailboxes a b");
    assert!(out.contains(" owner/a\n") && out.contains(" orders, desk (scope eu)\n"), "{out}");
}

#[tokio::test(flavor = "multi_thread")]
async fn services_lists_methods_with_their_figures() {
    const HALVE: Method<u64, Result<u64, String>> = Method::new("halve");
    let mut cluster = Cluster::new();
    cluster.add("a@127.0.0.1:0", "managed");
    let node = cluster.join(cluster.member("b@127.0.0.1:0").outbound_only()).await;
    node.handle(HALVE, async |n| if n % 2 == 0 { Ok(n / 2) } else { Err("odd".to_owned()) }).unwrap();
    node.handle_stream(Method::new("count"), async |(): (), _: StreamSender<u64>| Ok(())).unwrap();
    for n in 0..5 {
        node.call(node.name(), HALVE, n).await.unwrap().ok();
    }
    cluster.until("services --interval 0.1", |methods| methods.len() == 2 && methods[1]["calls"] == 5);
    let methods = cluster.json("services --interval 0.1");
    let count = json!({
        "node": node.name(), "method": "count", "request": "()", "response": "u64", "streaming": true,
        "calls": 0, "calls_per_second": 0.0, "failures": 0, "p50": null, "p99": null,
    });
    assert_eq!((&methods[0], &methods[1]["failures"]), (&count, &json!(2)));
    let [p50, p99] = ["p50", "p99"].map(|key| methods[1][key].as_f64().unwrap());
    assert!(0.0 < p50 && p50 <= p99, "{methods:?}");
    assert_eq!(cluster.json("services b --recent --interval 0.1")[1]["calls"], 0);
    let (status, out, _) = cluster.run("services --interval 0.1");
    assert!(status == 0 && out.contains("CALLS/S") && out.contains("stream of u64"), "{out}");
    cluster.wait_for_top("halve ");

    let internal = node.handle_inline(Method::new("distribute-queues.request"), |(): ()| ()).unwrap();
    let lists_it = |command| cluster.run(&format!("{command} --interval 0.01")).1.contains("distribute-queues");
    assert_eq!(["services", "services --all", "--json services"].map(lists_it), [false, true, true]);
    internal.stop();

    tokio::spawn(async move {
        while node.call(node.name(), HALVE, 2).await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    });
    cluster.until("services b", |methods| (1.0..200.0).contains(&methods[1]["calls_per_second"].as_f64().unwrap()));
}
