//! Random requests to nodes, and their permitted results.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use distribute::error::{CallError, RegistryError, SendError};
use distribute::groups::Groups;
use distribute::monitor::MonitorTarget;
use distribute::registry::Registration;
use distribute::{Bytes, MailboxId, NodeId};
use kit::millis;
use tokio::sync::mpsc;

use super::super::model::{Event, MonitorRecord, SendResult, SentMessage};
use super::{DOUBLE, GROUPS, NAMES, PendingSend, Run, SendCommand, group, name};

/// Result of a request.
pub(super) enum RequestResult {
    Registered {
        claim: (&'static str, MailboxId),
        was_ready: bool,
        outcome: Result<Registration<Event>, RegistryError>,
    },
    Replaced {
        old: MailboxId,
        claim: (&'static str, MailboxId),
        was_ready: bool,
        outcome: Result<Registration<Event>, RegistryError>,
    },
    Unregistered {
        by: NodeId,
        claim: (&'static str, MailboxId),
        was_ready: bool,
        outcome: Result<(), RegistryError>,
    },
    Updated {
        by: NodeId,
        was_ready: bool,
        outcome: Result<Bytes, RegistryError>,
    },
    Called {
        by: NodeId,
        callee: NodeId,
        request: u64,
        outcome: Result<u64, CallError>,
    },
}

impl Run {
    fn metadata(&mut self, key: &'static str) -> Bytes {
        self.next += 1;
        let metadata = Bytes::from(self.next.to_string());
        self.model.metadata.insert((key, metadata.clone()));
        metadata
    }

    /// Returns whether the claim is neither held nor about to be removed.
    fn is_new(&self, claim: &(&'static str, MailboxId)) -> bool {
        !self.model.claims.contains(claim) && !self.model.removing.contains(claim)
    }

    /// Makes a random request on a random node.
    pub(super) fn random_request(&mut self) {
        let host = self.random_host();
        let (name_index, group_index) = (self.rng.usize(..NAMES.len()), self.rng.usize(..GROUPS.len()));
        let (key, group_name) = (NAMES[name_index], GROUPS[group_index]);
        let mailbox = self.random_mailbox(host);
        let running = &self.nodes[&host];
        let (by, registry, was_ready) = (running.id.clone(), running.node.registry(), running.node.is_ready());
        let claim = (key, running.mailboxes[mailbox].id());
        let owner = registry.entry(name(key)).map(|entry| entry.owner);
        let label = match self.rng.u8(..100) {
            0..20 => {
                if !self.is_new(&claim) {
                    return;
                }
                let metadata = self.metadata(key);
                self.model.claims.insert(claim.clone());
                let register = registry
                    .register(name(key), &self.nodes[&host].mailboxes[mailbox])
                    .metadata(metadata)
                    .keep_open_on_loss();
                self.requests.spawn(async move {
                    let outcome = register.await;
                    RequestResult::Registered { claim, was_ready, outcome }
                });
                "register"
            }
            20..26 => {
                let Some(old) = owner.filter(|old| *old != claim.1) else { return };
                if !self.is_new(&claim) {
                    return;
                }
                let metadata = self.metadata(key);
                self.model.claims.insert(claim.clone());
                self.model.removing.insert((key, old.clone()));
                let register = registry
                    .register(name(key), &self.nodes[&host].mailboxes[mailbox])
                    .keep_open_on_loss()
                    .replace(old.clone())
                    .metadata(metadata);
                self.requests.spawn(async move {
                    let outcome = register.await;
                    RequestResult::Replaced { old, claim, was_ready, outcome }
                });
                "replace"
            }
            26..36 => {
                let Some(owner) = owner else { return };
                let claim = (key, owner.clone());
                self.model.removing.insert(claim.clone());
                self.requests.spawn(async move {
                    let outcome = registry.unregister(name(key), owner).await;
                    RequestResult::Unregistered { by, claim, was_ready, outcome }
                });
                "unregister"
            }
            36..42 => {
                if owner.is_none() {
                    return;
                }
                let metadata = self.metadata(key);
                self.requests.spawn(async move {
                    let outcome = registry.update(name(key), move |_| Some(metadata.clone())).await;
                    RequestResult::Updated { by, was_ready, outcome }
                });
                "update"
            }
            42..50 => {
                running.node.groups().join(group(group_name), &running.mailboxes[mailbox]).unwrap();
                *self.model.joined.entry((group_name, claim.1)).or_default() += 1;
                "join"
            }
            50..55 => {
                let member = (group_name, claim.1);
                let left = running.node.groups().leave(group(group_name), &running.mailboxes[mailbox]);
                let times = self.model.joined.get_mut(&member);
                assert_eq!(left.is_ok(), times.is_some(), "SEED={}: {left:?}", self.seed);
                if let Some(times) = times {
                    *times -= 1;
                    if *times == 0 {
                        self.model.joined.remove(&member);
                    }
                }
                "leave"
            }
            55..67 => {
                let timeout = millis([50, 1_000, 5_000][self.rng.usize(..3)]);
                self.queue_send(host, SendCommand::Broadcast(group_name, timeout));
                "broadcast"
            }
            67..80 => {
                let to = if self.rng.bool() {
                    let members = running.node.groups().members(group(group_name));
                    self.pick(&members)
                } else {
                    running.node.registry().lookup(name(key)).ok()
                };
                let Some(to) = to else { return };
                self.queue_send(host, SendCommand::Send(to));
                "send"
            }
            80..90 => {
                let (caller, members) = (running.node.clone(), running.node.membership().alive());
                let Some(callee) = self.pick(&members) else { return };
                let request = self.rng.u64(..);
                let call = caller.call(callee.name(), DOUBLE, request);
                self.requests.spawn(async move {
                    let outcome = call.await;
                    RequestResult::Called { by, callee, request, outcome }
                });
                "call"
            }
            90..96 => {
                self.add_monitor(host, mailbox);
                "monitor"
            }
            96..98 => {
                let mailbox = self.nodes.get_mut(&host).expect("the node is running").mailboxes.swap_remove(mailbox);
                self.close(mailbox);
                "close"
            }
            _ => {
                let monitors: Vec<u64> = self.model.monitors.keys().copied().collect();
                let Some(id) = self.pick(&monitors) else { return };
                let record = &self.model.monitors[&id];
                if record.monitor.is_none() {
                    return;
                }
                self.model.monitors.remove(&id);
                "drop a monitor"
            }
        };
        self.count(label);
    }

    fn queue_send(&self, host: u8, command: SendCommand) {
        // Limits the queue while a node waits for a slow receiver.
        if self.pending_sends.load(Ordering::Relaxed) < 200 {
            let pending_sends = PendingSend::new(&self.pending_sends);
            self.nodes[&host].commands.send((command, pending_sends)).expect("the sender task is running");
        }
    }

    fn add_monitor(&mut self, host: u8, mailbox: usize) {
        let target: MonitorTarget = if self.rng.u8(..4) == 0 {
            let hosts = self.hosts();
            let other = self.pick(&hosts).expect("a node is running");
            self.nodes[&other].id.clone().into()
        } else {
            let recent_mailboxes = self.recent_mailboxes.clone();
            let Some(mailbox_id) = self.pick(&recent_mailboxes) else { return };
            mailbox_id.into()
        };
        self.next += 1;
        let (id, until_dead, as_message) = (self.next, self.rng.bool(), self.rng.bool());
        let running = &self.nodes[&host];
        let inbox = &running.mailboxes[mailbox];
        let by = inbox.id();
        let monitor = match (as_message, until_dead) {
            (true, true) => {
                inbox.monitor_until_dead(target.clone(), move |down| Event::Down(id, down.reason));
                None
            }
            (true, false) => {
                inbox.monitor(target.clone(), move |down| Event::Down(id, down.reason));
                None
            }
            (false, true) => Some(running.node.monitor_until_dead(target.clone())),
            (false, false) => Some(running.node.monitor(target.clone())),
        };
        self.model.monitors.insert(id, MonitorRecord { by, target, until_dead, monitor, fired: None });
    }

    pub(super) fn check_result(&mut self, response: RequestResult) {
        let seed = self.seed;
        match response {
            RequestResult::Registered { claim, was_ready, outcome } => {
                let is_open = self.model.open.contains(&claim.1);
                match outcome {
                    Ok(registration) if is_open => self.model.registrations.push((claim, registration)),
                    Err(RegistryError::Timeout(_)) | Ok(_) => {}
                    Err(RegistryError::Taken { .. }) => _ = self.model.claims.remove(&claim),
                    Err(RegistryError::NotReady) if !was_ready => _ = self.model.claims.remove(&claim),
                    Err(RegistryError::MailboxClosed(_) | RegistryError::Shutdown) if !is_open => {}
                    Err(error) => panic!("SEED={seed}: {claim:?} {error:?}"),
                }
            }
            RequestResult::Replaced { old, claim, was_ready, outcome } => {
                let is_open = self.model.open.contains(&claim.1);
                self.model.removing.remove(&(claim.0, old.clone()));
                match outcome {
                    Ok(registration) => {
                        self.model.claims.remove(&(claim.0, old));
                        if is_open {
                            self.model.registrations.push((claim, registration));
                        }
                    }
                    Err(RegistryError::Timeout(_)) => {}
                    Err(RegistryError::NotOwner { .. }) => {
                        self.model.claims.remove(&claim);
                    }
                    Err(RegistryError::NotReady) if !was_ready => _ = self.model.claims.remove(&claim),
                    Err(RegistryError::MailboxClosed(_) | RegistryError::Shutdown) if !is_open => {}
                    Err(error) => panic!("SEED={seed}: {claim:?} in place of {old} {error:?}"),
                }
            }
            RequestResult::Unregistered { by, claim, was_ready, outcome } => {
                self.model.removing.remove(&claim);
                match outcome {
                    Ok(()) => _ = self.model.claims.remove(&claim),
                    Err(RegistryError::NotOwner { .. } | RegistryError::Timeout(_)) => {}
                    Err(RegistryError::NotReady) if !was_ready => {}
                    Err(RegistryError::Shutdown) if !self.is_running(&by) => {}
                    Err(error) => panic!("SEED={seed}: {claim:?} {error:?}"),
                }
            }
            RequestResult::Updated { by, was_ready, outcome } => match outcome {
                Ok(_) | Err(RegistryError::NotFound | RegistryError::Timeout(_)) => {}
                Err(RegistryError::NotReady) if !was_ready => {}
                Err(RegistryError::Shutdown) if !self.is_running(&by) => {}
                Err(error) => panic!("SEED={seed}: {error:?}"),
            },
            RequestResult::Called { by, callee, request, outcome } => match outcome {
                Ok(response) => assert_eq!(response, request.wrapping_mul(2), "SEED={seed}"),
                Err(error) if self.is_fault_free && self.is_running(&by) && self.is_running(&callee) => {
                    panic!("SEED={seed}: {by} calls {callee} without a fault: {error:?}")
                }
                Err(
                    CallError::NotSent(SendError::NotConnected { .. })
                    | CallError::Timeout(_)
                    | CallError::Disconnected(_)
                    | CallError::ShuttingDown
                    | CallError::Cancelled,
                ) => self.count("failed call"),
                Err(error) => panic!("SEED={seed}: {error:?}"),
            },
        }
    }
}

/// Sends the messages of a node in sequence, each with its own number.
pub(super) async fn send_messages(
    from: NodeId,
    groups: Groups,
    mut commands: mpsc::UnboundedReceiver<(SendCommand, PendingSend)>,
    send_results: Arc<Mutex<Vec<SentMessage>>>,
) {
    let mut number = 0;
    while let Some((command, _pending)) = commands.recv().await {
        number += 1;
        let event = Event::Numbered { from: from.clone(), number };
        let to = match command {
            SendCommand::Broadcast(group_name, timeout) => {
                match groups.broadcast(group(group_name), &event).timeout(timeout).await {
                    Ok(report) => report
                        .iter()
                        .map(|(mailbox_id, outcome)| (mailbox_id.clone(), SendResult::Broadcast(outcome)))
                        .collect(),
                    // The node is shutting down.
                    Err(SendError::Shutdown) => Vec::new(),
                    Err(error) => panic!("{error:?}"),
                }
            }
            SendCommand::Send(to) => {
                let outcome = match to.send(event).await {
                    Ok(()) => SendResult::Accepted,
                    Err(
                        SendError::NotConnected { .. }
                        | SendError::SessionEnded(_)
                        | SendError::MailboxClosed(_)
                        | SendError::Shutdown,
                    ) => SendResult::Failed,
                    Err(error) => panic!("{error:?}"),
                };
                vec![(to.id().clone(), outcome)]
            }
        };
        send_results.lock().unwrap().push(SentMessage { from: from.clone(), number, to });
    }
}
