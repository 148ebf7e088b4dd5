//! Membership: packets, changes of members, publications, and the check for a newer generation of this node.

use tokio::sync::oneshot;

use super::NodeTask;
use crate::error::ConnectError;
use crate::event_log::target;
use crate::id::NodeId;
use crate::proto::membership::{self, MemberChange};
use crate::proto::node::{self, Input, nat};
use crate::proto::sessions;
use crate::shared::commands::MemberCommand;
use crate::shared::lifecycle::Failure;
use crate::shared::node_queue::{Content, IncomingPacket};
use crate::util::clock::now;
use crate::util::tasks::SpawnBoxed;
use crate::views::sessions::SessionChange;
use crate::wire::ControlFrame;
use crate::wire::directory::is_elections;
use crate::wire::membership::Published;

impl NodeTask {
    pub(super) fn handle_member(&mut self, input: membership::Input) {
        self.node.handle(Input::Member(input), now());
    }

    pub(super) fn on_member_command(&mut self, command: MemberCommand) {
        match command {
            MemberCommand::NotSuperseded => {
                self.is_checking_superseded = false;
                self.handle_member(membership::Input::NotSuperseded);
            }
            MemberCommand::CheckReachability => self.check_reachability(),
            MemberCommand::SetMetadata { metadata } => self.handle_member(membership::Input::SetMetadata { metadata }),
            MemberCommand::Publish { topic, body, done } => self.publish(topic, body, done),
            MemberCommand::Leave { done } => self.leave(done),
            MemberCommand::ForceLeave { member, done } => {
                self.handle_member(membership::Input::ForceLeave { member: member.clone() });
                self.drain_outputs();
                let _ = done.send(self.node.membership().member(member.name()));
            }
        }
    }

    pub(super) fn on_packet(&mut self, incoming: IncomingPacket) {
        let IncomingPacket { from, content, .. } = incoming;
        match content {
            Content::Packet { packet, .. } if is_elections(&packet) => self.on_election_packet(&from, packet),
            Content::Packet { transport, path, packet } => {
                self.node.handle(Input::Packet { from, transport, path, packet }, now());
            }
            Content::Control(ControlFrame::DialBack) => self.on_dial_back(&from),
            Content::Control(ControlFrame::DialBackResponse { status }) => self.on_dial_back_response(from, status),
            Content::Control(frame) => {
                if let Some(driver) = self.connection_to(&from) {
                    self.handle_nat(nat::Input::Frame { sender: from, source: driver.connection.address(), frame });
                }
            }
            Content::Directory { session, frame } => {
                // The directory has already removed the state of an ended session.
                if !self.sessions.contains_key(&session) {
                    return;
                }
                self.handle_directory(node::directory::Input::Frame { from, frame });
            }
        }
        self.drain_outputs();
    }

    pub(super) fn publish(&mut self, topic: String, body: Published, done: oneshot::Sender<bool>) {
        let has_room = self.node.membership().has_room();
        if has_room {
            self.handle_member(membership::Input::Publish { topic, body });
        }
        let _ = done.send(has_room);
    }

    pub(super) fn on_member_change(&mut self, event: MemberChange) {
        match &event {
            MemberChange::Joined(member)
            | MemberChange::Superseded { member, .. }
            | MemberChange::Returned(member)
            | MemberChange::Updated(member) => {
                self.shared.remember_addresses(member.id.name(), &member.addresses);
            }
            MemberChange::Left(member) => self.on_member_left(&member.id),
            _ => {}
        }
        self.shared.event_log.member_changed(&event);
        self.notify_elections(&event);
        self.admission.on_member_change(&event);
        self.shared.members.apply(event);
    }

    /// Counts a dial that failed because a membership list is full.
    pub(super) fn check_for_full_member_list(&mut self, output: &sessions::Output) {
        if let sessions::Output::DialFailed { connection, .. } = output
            && self.entries.get(connection).is_some_and(|entry| entry.error == Some(ConnectError::MemberListFull))
        {
            self.handle_member(membership::Input::NoRoom);
        }
    }

    pub(super) fn on_member_list_full(&self) {
        if self.shared.members.record_overflow() {
            self.shared.event_log.member_list_full();
        }
    }

    /// Handles a report that a newer generation of this node's name is alive. Checks whether it is, and stops this node
    /// if so.
    pub(super) fn check_superseded(&mut self, by: NodeId, is_certain: bool) {
        if self.is_checking_superseded && (!is_certain || self.shared.lifecycle.is_shutting_down()) {
            return;
        }
        self.is_checking_superseded = true;
        let shared = self.shared.clone();
        self.tasks.spawn_boxed(async move {
            if !is_certain && !crate::connection::establish::is_superseded(shared.clone()).await {
                // The newer generation has ended, or never existed.
                return shared.command(MemberCommand::NotSuperseded);
            }
            tracing::error!(target: target::NODE, %by, "superseded by a newer generation; node stops");
            // A platform may start the successor of a node that is still shutting down.
            if !shared.lifecycle.is_shutting_down() {
                shared.lifecycle.fail(Failure::Superseded(by.clone()));
            }
            shared.events.publish(SessionChange::Superseded(by));
            shared.stop_superseded().await;
        });
    }
}
