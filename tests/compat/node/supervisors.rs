//! Two supervised counters, and their callers.

use distribute::actor::Strategy;
use distribute::{ActorContext, Name, Node, Restart};
use serde_json::{Value, json};

use crate::Result;

#[derive(Default)]
struct Tally(u64);

#[distribute::actor]
impl Tally {
    fn count(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    fn fail(&self, context: &ActorContext<TallyMessage>) {
        context.fail("planned");
    }
}

pub(crate) async fn run(node: &Node, words: &[&str]) -> Result {
    match *words {
        ["spawn"] => {
            let root = node.supervisor(Strategy::RestForOne);
            for name in ["first", "second"].map(Name::new) {
                node.spawn(Tally(0)).named(name).restart(Restart::always(), Tally::default).under(&root).await?;
            }
        }
        ["count", name] => return Ok(json!(find(node, name).await?.count().await?)),
        ["fail", name] => find(node, name).await?.fail().await?,
        _ => panic!("unknown command {words:?}"),
    }
    Ok(Value::Null)
}

async fn find(node: &Node, name: &str) -> Result<TallyClient> {
    Ok(TallyClient::new(node, node.registry().wait_for(Name::<TallyMessage>::parse(name)?).await?))
}
