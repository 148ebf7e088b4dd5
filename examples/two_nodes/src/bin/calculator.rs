//! Node A: keeps a running sum in a mailbox named `calculator`, until it is interrupted.
//!
//! ```text
//! calculator a@10.0.0.1:4370 cluster.cookie
//! ```
//!
//! The program creates the cookie file if it does not exist. Without arguments, it has the settings of `Node::from_env`.

use distribute::{Cookie, Node};
use two_nodes::messages::{Add, CALCULATOR};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<_> = std::env::args().collect();
    let builder = match &arguments[1..] {
        [] => Node::from_env()?,
        [name, cookie_file] => Node::member(name, Cookie::load_or_generate(cookie_file)?),
        _ => return Err("usage: calculator [NODE COOKIE-FILE]".into()),
    };

    let mut signal = std::pin::pin!(distribute::node::stop_signal()?);
    let node = builder.start().await?;
    let mut questions = node.mailbox();
    node.registry().register(CALCULATOR, &questions).await?;
    println!("{} is ready", node.name());

    let mut sum: i64 = 0;
    loop {
        tokio::select! {
            Some(Add { number, reply_to }) = questions.recv() => {
                sum = sum.wrapping_add(number);
                println!("calculator got {number}, the sum is {sum}");
                // The caller may have cancelled.
                let _ = reply_to.reply(sum).await;
            }
            () = &mut signal => break,
        }
    }
    node.shutdown().await;
    println!("{} has left", node.name());
    Ok(())
}
