//! A chat. The room is a group, and each nick is a registered name with one owner.
//!
//! ```text
//! cargo run --bin chat
//!     three users chat, each in its own process; a duplicate nick is rejected, one user is killed, one leaves
//!
//! cargo run --bin chat -- --name one@10.0.0.1 --cookie-file cluster.cookie --nick ann
//! cargo run --bin chat -- --name two@10.0.0.2 --cookie-file cluster.cookie --join one@10.0.0.1 --nick bob
//!     on two hosts: lines that you type go to the room, and `/to NICK TEXT` sends a private message
//! ```
//!
//! Start with [`chat`], which contains the whole program. [`demo`] starts three users, types for them and checks their
//! output.

use std::collections::HashMap;
use std::process::ExitCode;

use distribute::groups::{GroupChange, GroupMember, LeaveReason};
use distribute::node::NodeBuilder;
use distribute::registry::NameFamily;
use distribute::{Event, Group, Mailbox, MailboxId, Message, Node};
use serde::{Deserialize, Serialize};

use crate::common::{LocalCluster, Result, explain, say};

mod common;

#[derive(Serialize, Deserialize, Message)]
#[message(tag = "chat.line")]
struct Line {
    nick: String,
    text: String,
    is_private: bool,
}

/// Names of the users' mailboxes, as in `nick/ann`.
const NICKS: NameFamily<Line> = NameFamily::new("nick");

const ROOM: Group<Line> = Group::new("room");

#[derive(clap::Args)]
struct Options {
    /// Your nickname
    #[arg(long)]
    nick: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    common::main(chat, demo).await
}

async fn chat(builder: NodeBuilder, Options { nick }: Options) -> Result<()> {
    let node = builder.start().await?;
    say!("node {}", node.name());
    for (seed, error) in node.join_report().await.failed() {
        say!("* still trying to reach {seed}: {}", explain(error));
    }
    // A ready node has all names and groups.
    node.ready().await?;
    let inbox = node.mailbox::<Line>();
    if let Err(error) = node.registry().register(NICKS.name(&nick)?, &inbox).await {
        node.shutdown().await;
        return Err(format!("cannot register the nick {nick}: {}", explain(&error)).into());
    }
    let mut changes = node.groups().subscribe(ROOM);
    node.groups().join(ROOM, &inbox)?;

    // A task of its own reads, so that two members never wait for each other.
    let own = inbox.id();
    tokio::spawn(print_lines(inbox));

    let mut present = HashMap::<MailboxId, String>::new();
    let mut input = common::input();
    loop {
        tokio::select! {
            input = input.recv() => match input {
                Some(text) => send(&node, &nick, &text, &own).await,
                None => break,
            },
            Some(change) = changes.next() => match change {
                Event::Snapshot(members) => members.iter().for_each(|member| greet(&node, member, &mut present)),
                Event::Change(GroupChange::Joined { member, .. }) => greet(&node, &member, &mut present),
                Event::Change(GroupChange::Left { member, reason, .. }) => if let Some(nick) = present.remove(&member.mailbox) {
                    let how = if reason == LeaveReason::NodeDead { "was lost" } else { "has left" };
                    say!("* {nick} {how}");
                },
                _ => {}
            },
        }
    }
    // The shutdown closes the mailbox. The other users see it leave the room, and its nick becomes free.
    node.shutdown().await;
    Ok(())
}

async fn print_lines(mut inbox: Mailbox<Line>) {
    while let Some(Line { nick, text, is_private }) = inbox.recv().await {
        let missed = inbox.take_missed();
        if missed > 0 {
            say!("* {missed} lines are missing");
        }
        if is_private { say!("{nick} to you: {text}") } else { say!("{nick}: {text}") }
    }
}

async fn send(node: &Node, nick: &str, input: &str, own: &MailboxId) {
    let line = |text: &str, is_private| Line { nick: nick.to_owned(), text: text.to_owned(), is_private };
    let Some((other, text)) = input.strip_prefix("/to ").and_then(|rest| rest.split_once(' ')) else {
        match node.groups().send_all(ROOM, &line(input, false)).except(own).await {
            Ok(report) if report.skipped().is_empty() => {}
            Ok(report) => say!("* {} members miss the message", report.skipped().len()),
            Err(error) => say!("* not sent: {}", explain(&error)),
        }
        return;
    };
    let sent = async { Ok(node.registry().send(NICKS.name(other)?, line(text, true)).await?) };
    if let Err(error) = sent.await as Result<()> {
        say!("* not sent: {}", explain(&*error));
    }
}

/// Announces a mailbox in the room, and notes its nick.
fn greet(node: &Node, member: &GroupMember, present: &mut HashMap<MailboxId, String>) {
    let entries = node.registry().entries();
    let mut owned = entries.iter().filter(|entry| entry.owner == member.mailbox);
    let nick =
        owned.find_map(|entry| NICKS.suffix(&entry.name)).unwrap_or_else(|| member.mailbox.node().name().as_str());
    if present.insert(member.mailbox.clone(), nick.to_owned()).is_none() {
        say!("* {nick} is here");
    }
}

/// Runs a chat with three users on this host.
async fn demo() -> Result<()> {
    let mut cluster = LocalCluster::new()?;
    let mut ann = cluster.start("one", &["--nick", "ann"]).await?;
    ann.expect("* ann is here").await?;
    let mut bob = cluster.start("two", &["--nick", "bob"]).await?;
    ann.expect("* bob is here").await?;
    bob.expect("* ann is here").await?;
    let mut eve = cluster.start("three", &["--nick", "eve"]).await?;
    for other in [&mut ann, &mut bob] {
        other.expect("* eve is here").await?;
    }
    ann.type_line("good morning").await?;
    for other in [&mut bob, &mut eve] {
        other.expect("ann: good morning").await?;
    }
    bob.type_line("/to ann has eve slept?").await?;
    ann.expect("bob to you: has eve slept?").await?;

    let second = cluster.start("four", &["--nick", "ann"]).await?;
    if second.stop().await.is_ok() {
        return Err("a duplicate nick was accepted".into());
    }
    eve.kill().await?;
    for other in [&mut ann, &mut bob] {
        other.expect("* eve was lost").await?;
    }
    bob.type_line("/to eve where are you?").await?;
    bob.expect("* not sent").await?;
    bob.stop().await?;
    ann.expect("* bob has left").await?;
    ann.stop().await
}
