//! The commands of the tool.

use distribute::{Group, Method};
use distribute_entities::Entities;

use crate::run::{PATIENCE, all, row};
use crate::stores::Counter;

pub(crate) async fn commands() {
    row("distribute names", 5000, async |run| {
        let _mailboxes = run.register(500).await;
        run.tool(vec!["names".into()]).await;
    })
    .await;
    for command in ["groups", "mailboxes"] {
        row(&format!("distribute {command}"), 5000, async |run| {
            let mailboxes = run.mailboxes();
            for (number, mailbox) in mailboxes.iter().enumerate().filter(|_| command == "groups") {
                run.nodes[0].groups().join(Group::parse(number.to_string()).unwrap(), mailbox).unwrap();
            }
            run.tool(vec![command.into()]).await;
        })
        .await;
    }
    row("distribute keys", 2000, async |run| {
        let counters = Entities::<Counter>::new(&run.nodes[0]);
        counters.host(run.file().await).show_state().await.unwrap();
        all(500, (0..run.size).map(|key| counters.get(key).add().timeout(PATIENCE))).await;
        run.tool(vec!["keys".into(), "counter".into()]).await;
    })
    .await;
    for command in ["services", "describe"] {
        row(&format!("distribute {command}"), 300, async |run| {
            run.each(|number| {
                run.nodes[0].handle_inline(Method::parse(number.to_string()).unwrap(), |n: u64| n).unwrap()
            });
            run.tool(vec![command.into()]).await;
        })
        .await;
    }
    row("distribute guest revoke", 200, async |run| {
        let command = ["guest", "revoke", "--list", "revoked", "--create"].map(str::to_owned);
        run.tool(command.into_iter().chain(run.each(|number| format!("guest{number}@site"))).collect()).await;
    })
    .await;
}
