//! Failed paths between members: passes the findings of dials and connections to [`fallback`](crate::proto::node::fallback).

use super::NodeTask;
use crate::connection::ConnectionDriver;
use crate::error::ConnectError;
use crate::id::{NodeId, NodeName};
use crate::proto::node::fallback::Input;
use crate::proto::{node, sessions};
use crate::session::Session;
use crate::shared::commands::PathCommand;
use crate::util::clock::now;
use crate::util::sync::lock;
use crate::util::tasks::SpawnBoxed;
use crate::wire::CloseCode;

impl NodeTask {
    fn handle_fallback(&mut self, input: Input) {
        self.node.handle(node::Input::Fallback(input), now());
    }

    pub(super) fn on_path_command(&mut self, command: PathCommand) {
        match command {
            PathCommand::Overdue { peer, waited } => {
                let has_cause = self.shared.session(&peer).is_some_and(|session| session.path_failure().is_some());
                if !has_cause {
                    self.record_path_failure(&peer, ConnectError::Timeout(waited));
                }
                self.on_no_path(peer);
            }
            PathCommand::Failed { peer, error, is_searching } => {
                if self.node.is_wanted(&peer) {
                    self.shared.record_unreached(&peer, error.clone());
                }
                self.record_path_failure(&peer, error);
                self.on_no_path(peer.clone());
                let _ = is_searching.send(self.node.is_searching(&peer));
            }
            PathCommand::Rejected { peer, error } => {
                self.record_path_failure(&peer, error);
                self.handle_fallback(Input::Rejected { peer });
            }
            PathCommand::Unresponsive { peer } => self.handle_fallback(Input::Unresponsive { peer }),
        }
    }

    fn on_no_path(&mut self, peer: NodeName) {
        self.handle_fallback(Input::NoPath { peer });
    }

    /// Keeps the error of a direct dial for the health, if the peer is connected through a relay.
    fn record_path_failure(&self, peer: &NodeName, error: ConnectError) {
        let Some(session) = self.shared.session(peer).filter(|session| session.is_relayed()) else { return };
        let earlier = lock(&session.direct_error).replace(error.clone());
        if earlier.is_none() {
            self.shared.event_log.path_failed(&session.peer, &error);
        }
    }

    pub(super) fn on_direct_path(&mut self, session: &Session, direct: &ConnectionDriver) {
        let error = lock(&session.direct_error).take();
        if error.is_some() {
            self.shared.event_log.path_restored(&session.peer);
        }
        let Some(endpoint) = self.shared.endpoint().filter(|_| self.shared.has_fallback) else { return };
        let drivers = self.entries_of(session.id).filter_map(|entry| entry.driver.clone());
        let replaced: Vec<_> = drivers.filter(|driver| driver.connection.is_relayed()).collect();
        for driver in replaced {
            let socket = endpoint.relayed_socket().clone();
            self.tasks.spawn_boxed(socket.keep_shortcut(driver.connection.clone(), direct.connection.address()));
        }
    }

    pub(super) fn confirm_failure(&mut self, peer: NodeId, relay: NodeId) {
        let Some(driver) = self.connection_to(&peer) else { return };
        if driver.connection.has_failed(now()) {
            if let Some(endpoint) = self.shared.endpoint() {
                endpoint.relayed_socket().detours.on_failure(driver.connection.address(), now());
            }
            return self.handle_fallback(Input::FailureConfirmed { peer, relay });
        }
        if driver.connection.is_relayed()
            && let Some((endpoint, session)) = self.shared.endpoint().zip(self.shared.session(relay.name()))
            && endpoint.relayed_socket().offer(driver.connection.address(), relay.name(), session.rtt())
        {
            return self.handle_fallback(Input::FailureConfirmed { peer, relay });
        }
        // The clock does not watch a connection that carries only probes.
        driver.on_write();
    }

    /// Closes a connection through its detour.
    pub(super) fn replace_broken(&mut self, driver: &ConnectionDriver) {
        if driver.is_stopping() {
            return;
        }
        driver.stop(CloseCode::IDLE);
        if self.shared.expects_direct_path(&driver.session) {
            let peer = driver.session.peer.name().clone();
            self.handle_session(sessions::Input::Stopping { connection: driver.id });
            self.on_no_path(peer.clone());
            self.node.handle(node::Input::Connect { peer, urgent: true }, now());
        }
    }
}
