use std::collections::BTreeMap;

use distribute::{Message, Node};
use distribute_entities::{Entities, EntityContext, Job, Queue, QueueError, Queues, entity};
use serde::{Deserialize, Serialize};

const ROWS: Queue<u32> = Queue::new("game.rows");

#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "game.team")]
struct Team(u32);

#[entity]
impl Team {
    fn score(&mut self, context: &EntityContext) {
        self.0 += 1;
        context.send(ROWS, context.key(), &self.0);
    }
}

/// Has the position of each row in the queue, because a repeated job can be late.
#[derive(Default, Serialize, Deserialize, Message)]
#[message(tag = "game.table")]
struct Table(BTreeMap<String, (u64, u32)>);

#[entity]
impl Table {
    #[idempotent]
    fn update(&mut self, team: String, position: u64, points: u32) {
        let row = self.0.entry(team).or_default();
        if position >= row.0 {
            *row = (position, points);
        }
    }

    fn rows(&self) -> BTreeMap<String, u32> {
        self.0.iter().map(|(team, (_, points))| (team.clone(), *points)).collect()
    }
}

async fn fill_table(node: &Node) -> Result<(), QueueError> {
    let table = Entities::<Table>::new(node).get("all");
    let update = async move |job: Job<u32>| table.update(job.key.to_string(), job.position, job.value).await;
    Queues::new(node).consumer(ROWS, "table").attempts(None).run(update).await
}
