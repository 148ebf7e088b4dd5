//! Node B: finds the calculator by its name, on whichever node it runs, and sends it numbers.
//!
//! ```text
//! customer b@10.0.0.2:4370 cluster.cookie a@10.0.0.1:4370 3 4 5
//! ```
//!
//! The third argument is any node of the cluster. The cookie file is a copy of the calculator's. With only the numbers,
//! the program has the settings of `Node::from_env`.

use std::time::Duration;

use distribute::{Cookie, Node};
use two_nodes::messages::{Add, CALCULATOR};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let (builder, numbers) = match &arguments[1..] {
        [name, cookie_file, join, numbers @ ..] if name.contains('@') => {
            (Node::member(name, Cookie::load(cookie_file)?).join(join), numbers)
        }
        [] => return Err("usage: customer [NODE COOKIE-FILE JOIN] NUMBER...".into()),
        numbers => (Node::from_env()?, numbers),
    };

    let node = builder.start().await?;
    let calculator = node.registry().wait_for(CALCULATOR).timeout(Duration::from_secs(10)).await?;
    println!("the calculator is on {}", calculator.node().name());
    for number in numbers {
        let number = number.parse()?;
        let sum = calculator.call(move |reply_to| Add { number, reply_to }).await?;
        println!("sent {number}, the sum is {sum}");
    }
    node.shutdown().await;
    Ok(())
}
