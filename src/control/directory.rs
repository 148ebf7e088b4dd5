//! Names, groups and monitors, between the node task and handles.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::oneshot;

use super::NodeTask;
use crate::config::Config;
use crate::error::RegistryError;
use crate::event_log::{DisconnectCause, target};
use crate::id::NodeId;
use crate::names::ByName;
use crate::proto::bootstrap::BootstrapPlan;
use crate::proto::node::Input;
use crate::proto::node::directory::{self, DirectorySetup, Output};
use crate::proto::registry::{self, ArbiterCounts, ClaimOrder, ClaimResult, Params, RequestId};
use crate::proto::replication::Limits;
use crate::proto::{monitor, sessions};
use crate::session::Session;
use crate::shared::Shared;
use crate::shared::commands::DirectoryCommand;
use crate::shared::resolvers::Resolvers;
use crate::util::clock::now;
use crate::views::groups::GroupMember;
use crate::wire::directory::monitor::MailboxEnd;
use crate::wire::directory::{DirectoryFrame, Text};
use crate::wire::{CloseCode, NodeFlags};

/// Configuration of names and groups.
#[derive(Clone, Debug)]
pub(crate) struct RegistryOptions {
    /// Scopes in addition to the default one.
    pub(crate) scopes: Vec<Text>,
    pub(crate) plan: BootstrapPlan,
    pub(crate) rule: ClaimOrder,
    /// Rules of names and families that differ from the default.
    pub(crate) rules: ByName<ClaimOrder>,
    pub(crate) resolvers: Resolvers,
}

/// Creates the settings of the state machines from the configuration.
pub(crate) fn setup(config: &Config, directory: &RegistryOptions, flags: NodeFlags) -> DirectorySetup {
    // The names of a guest are local, so it is their arbiter.
    let flags = if config.role.is_restricted() { NodeFlags::default() } else { flags };
    DirectorySetup {
        scopes: directory.scopes.clone(),
        plan: directory.plan.clone(),
        // By then, nodes with overlapping lists of seeds have found each other.
        settle: config.membership.probe_interval,
        is_outbound_only: flags.not_dialable,
        registry: Params {
            rule: directory.rule.clone(),
            rules: directory.rules.clone(),
            arbiter_timeout: config.registry.arbiter_timeout,
            handover_timeout: config.registry.handover_timeout,
            grant_timeout: config.registry.grant_timeout,
            max_names: config.registry.max_names,
            max_claims: config.registry.max_claims,
            is_client: flags.client,
            counts: ArbiterCounts::default(),
        },
        replication: Limits {
            max_owner: config.registry.max_entries_per_peer,
            max_total: config.registry.max_entries,
            max_tombstones: config.registry.max_tombstones,
            max_members: config.membership.max_members,
            window: config.registry.replication_window,
            sync_interval: config.registry.sync_interval,
        },
        max_monitors: config.registry.max_monitors_per_peer,
    }
}

impl Shared {
    /// Returns whether this node belongs to a scope. The default scope has an empty name.
    pub(crate) fn is_in_scope(&self, scope: &str) -> bool {
        self.names.table(scope).is_some()
    }

    /// Sends a request to the node task and waits for its result. `input` makes the request from its number.
    ///
    /// Dropping this future cancels the request.
    pub(crate) async fn request(
        &self,
        input: impl FnOnce(RequestId) -> directory::Input,
    ) -> Result<ClaimResult, RegistryError> {
        let id = RequestId(self.last_request.fetch_add(1, Ordering::Relaxed));
        let (done, result) = oneshot::channel();
        self.command(DirectoryCommand::Request { id, input: input(id), done });
        let cancel = DropGuard::new(id, |id| self.command(DirectoryCommand::CancelRequest { id }));
        let result = result.await;
        DropGuard::dismiss(cancel);
        result.unwrap_or(Err(RegistryError::Shutdown))
    }
}

impl NodeTask {
    pub(super) fn on_directory_command(&mut self, command: DirectoryCommand) {
        match command {
            DirectoryCommand::Input(input) => {
                if let directory::Input::Closed { serial, .. } = &input {
                    self.shared.mailboxes.closed(*serial);
                }
                self.handle_directory(input);
            }
            DirectoryCommand::Request { id, input, done } => {
                self.requests.insert(id, done);
                self.handle_directory(input);
            }
            DirectoryCommand::CancelRequest { id } => {
                if self.requests.remove(&id).is_some() {
                    self.handle_directory(directory::Input::CancelRequest { id });
                }
            }
            DirectoryCommand::Withdraw { withdrawal, done } => {
                self.withdraw(withdrawal);
                self.drain_outputs();
                let _ = done.send(());
            }
        }
    }

    pub(super) fn handle_directory(&mut self, input: directory::Input) {
        #[cfg(test)]
        self.shared.directory_inputs.send_modify(|directory_inputs| directory_inputs.push(input.clone()));
        self.node.handle(Input::Directory(input), now());
    }

    pub(crate) fn apply_directory_output(&mut self, output: Output) {
        match output {
            Output::Send { to, frame } => self.send_directory_frame(&to, frame),
            Output::Dial { peer } => self.node.handle(Input::Connect { peer, urgent: true }, now()),
            Output::Track { serial } => {
                let mailboxes = &self.shared.mailboxes;
                if !mailboxes.track(serial) && !mailboxes.is_closing(serial) {
                    let closed = directory::Input::Closed { serial, gone: MailboxEnd::NotFound, reason: None };
                    self.node.handle(Input::Directory(closed), now());
                }
            }
            Output::Registry(event) => self.on_registry_event(event),
            Output::Monitor(monitor::Event::Down { monitor, reason, delivery_point }) => {
                self.shared.on_down(monitor, reason, delivery_point)
            }
            Output::Monitor(monitor::Event::CountChanged { peer, monitors }) => {
                if let Some(session) = self.session_with(&peer) {
                    session.set_monitor_count(monitors);
                }
            }
            Output::Member { scope, group, mailbox_id, tag, count, cause } => {
                let member = GroupMember { group, mailbox: mailbox_id, tag, count };
                self.shared.groups.apply(&scope, member, cause, |member, missed| self.shared.add_gap(member, missed));
            }
            Output::Ready => self.shared.names.set_ready(),
            Output::Violation { peer } => {
                self.shared.event_log.directory_violation(&peer);
                self.handle_session(sessions::Input::Disconnect { peer: peer.name().clone() });
            }
        }
    }

    fn on_registry_event(&mut self, event: registry::Event) {
        let names = &self.shared.names;
        match event {
            registry::Event::Done { id, result } => {
                if let Some(done) = self.requests.remove(&id) {
                    let _ = done.send(result);
                }
            }
            registry::Event::NameChanged { scope, name, owner, reason } => names.apply(&scope, name, owner, reason),
            registry::Event::Lost { scope, name, serial, winner } => {
                if names.on_name_lost(&scope, &name, serial, winner) {
                    self.shared.shut_mailbox(serial);
                }
            }
            registry::Event::RegistrationEnded { scope, name, serial } => {
                names.on_registration_ended(&scope, &name, serial)
            }
            registry::Event::Conflict { id, conflict } => self.run_resolver(id, conflict),
        }
    }

    /// Returns the session with exactly this generation, if there is one.
    fn session_with(&self, peer: &NodeId) -> Option<Arc<Session>> {
        self.shared.session(peer.name()).filter(|session| session.peer == *peer)
    }

    fn send_directory_frame(&mut self, to: &NodeId, frame: DirectoryFrame) {
        let Some(session) = self.session_with(to) else { return };
        if session.push_directory_frame(frame) {
            return;
        }
        let reason = "updates of names, groups and monitors are not read";
        tracing::debug!(target: target::PROTOCOL, peer = %to, reason, "peer too slow");
        match self.connection_of(&session) {
            Some(driver) => driver.close(CloseCode::TOO_SLOW),
            None => {
                self.shared.event_log.forced_disconnect(to, DisconnectCause::Slow);
                self.handle_session(sessions::Input::Disconnect { peer: to.name().clone() });
            }
        }
    }
}
