//! Two recipes of the guide, while a node is killed.

#[test]
fn guide_has_the_tested_code() {
    let guide = include_str!("../../../docs/guide/how.md");
    assert!(guide.contains(include_str!("recipes/presence.rs")));
    assert!(guide.contains(include_str!("recipes/table.rs")));
}

mod presence {
    use kit::{ip, secs, within};

    use crate::cluster::Cluster;

    include!("recipes/presence.rs");

    /// Reads the users only after a change, as the guide says.
    async fn await_users(online: &mut Latest<User>, names: &[&str]) {
        while !users(online).iter().map(|user| &user.name).eq(names) {
            within(secs(30), online.next()).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn users_of_a_killed_server_are_offline_until_they_connect_again() {
        let cluster = Cluster::new().await;
        let user = |name: &str| User { name: name.to_owned(), room: "lobby".to_owned() };
        let nodes = [cluster.node(1).await, cluster.node(2).await];
        let publishers = nodes.each_ref().map(|node| ONLINE.publisher(node).unwrap());
        let first = Visit::begin(&publishers[0], 1, &user("ann")).unwrap();
        let _others =
            [(1, "ann"), (2, "bob")].map(|(number, name)| Visit::begin(&publishers[1], number, &user(name)).unwrap());
        let mut online = ONLINE.latest(&cluster.seed, "**").await.unwrap();
        await_users(&mut online, &["ann", "ann", "bob"]).await;

        cluster.network.kill(ip(2));
        await_users(&mut online, &["ann"]).await;
        let restarted = cluster.node(2).await;
        let _bob = Visit::begin(&ONLINE.publisher(&restarted).unwrap(), 1, &user("bob")).unwrap();
        await_users(&mut online, &["ann", "bob"]).await;
        drop(first);
        await_users(&mut online, &["bob"]).await;
    }
}

mod table {
    use distribute_entities::store::Fault;
    use kit::{ip, secs, within};

    use crate::cluster::{Cluster, eager};

    include!("recipes/table.rs");

    #[tokio::test(start_paused = true)]
    async fn table_has_each_team_after_the_kill_of_any_server() {
        for killed in 1..=3 {
            let cluster = Cluster::new().await;
            let mut stores = Vec::new();
            for number in 1..=3 {
                let node = cluster.node(number).await;
                let store = cluster.store.connect();
                eager(Entities::<Team>::new(&node).host(store.clone())).await.unwrap();
                eager(Entities::<Table>::new(&node).host(store.clone())).await.unwrap();
                Queues::new(&node).host(store.clone()).balance_delay(secs(0)).max_moves(1024).await.unwrap();
                tokio::spawn(async move { fill_table(&node).await });
                stores.push(store);
            }
            tokio::time::sleep(secs(5)).await;
            let teams = Entities::<Team>::new(&cluster.seed);
            let mut table = Entities::<Table>::new(&cluster.seed).get("all").rows().watch();
            let mut expected = BTreeMap::new();
            for number in 0..60 {
                if number == 30 {
                    cluster.network.kill(ip(killed));
                    stores[usize::from(killed) - 1].set_faults(|_| Some(Fault::Hang));
                }
                // A request that has reached no running host has had no effect.
                while teams.get(number % 12).score().await.is_err() {}
                *expected.entry((number % 12).to_string()).or_default() += 1;
            }
            while within(secs(60), table.next()).await.unwrap().unwrap() != expected {}
        }
    }
}
