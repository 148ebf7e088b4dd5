//! Connection to a cluster, and questions to its members.

mod gate;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::time::Duration;

use distribute::__companion::bare_envelope;
use distribute::error::{AuthError, CallError, ConnectError, IdentityError, SendError};
use distribute::guest::GATE;
use distribute::inspect::{InspectionClient, Page, PageRequest};
use distribute::membership::{Member, MemberState};
use distribute::trust::AllowList;
use distribute::{Cookie, Message, Method, Node, NodeName};
use futures_util::{StreamExt, stream};

use crate::access::Access;
use crate::contact::Contact;
use crate::output::{FAILED, Failure, NO_SUCH_NODE, NOT_CONNECTED, explain, natural};

/// Describes why there is no connection to a node, and what to do.
pub(crate) fn unreachable(node: &Contact, error: &ConnectError) -> String {
    let hint = match error {
        ConnectError::Auth(AuthError::WrongCookie | AuthError::InvalidProof) => {
            "; `distribute cookie show-fingerprint` compares cookies, and --cluster sets the name of the cluster"
        }
        ConnectError::Auth(AuthError::UnknownIssuer | AuthError::UnsupportedProtocol) => {
            "; a cluster with a PKI needs --ca, --cert, --key and --name, or the --node-file of `distribute node new --tool`, \
             and a gate needs --guest"
        }
        ConnectError::Auth(AuthError::NameMismatch) if matches!(node, Contact::Address(..)) => {
            "; with `--cert-names host`, give the host as it is in the name of the node"
        }
        ConnectError::Auth(AuthError::NameMismatch) => "; --node also accepts HOST:PORT without the name",
        ConnectError::Auth(AuthError::NotAllowed) if matches!(node, Contact::Tunnel(_)) => {
            "; with `--cert-names host`, also give the name of the server: --node URL,NAME"
        }
        // The error has the URL.
        ConnectError::Tunnel { .. } if matches!(node, Contact::Tunnel(_)) => return format!("cannot open {error}"),
        ConnectError::NameInUse => "; each running process needs its own --name",
        ConnectError::Timeout(_) | ConnectError::HandshakeTimeout => {
            "; the process is stopped or frozen, or a firewall drops UDP packets: see `distribute doctor`"
        }
        _ => "",
    };
    format!("cannot connect to {node}: {}{hint}", explain(error))
}

/// Reason why a node did not answer. Its text follows the name of the node.
#[derive(Debug)]
pub(crate) enum Unanswered {
    /// The node has no inspection service.
    Off,
    /// This node should forward the query, but does not have it yet.
    Older(NodeName),
    /// The types of its inspection service are unknown to this tool.
    Incompatible,
    Draining,
    /// The contact could not forward the query to an outbound-only node.
    NotForwarded(NodeName, String),
    /// A list has more than [`MAX_PAGES`] pages.
    TooLong,
    Failed(CallError),
}

impl From<CallError> for Unanswered {
    fn from(error: CallError) -> Self {
        match error {
            CallError::NoSuchMethod(_) => Self::Off,
            CallError::TypeMismatch { .. }
            | CallError::Incompatible { .. }
            | CallError::BadRequest
            | CallError::BadResponse { .. } => Self::Incompatible,
            CallError::ShuttingDown
            | CallError::NotSent(SendError::NotConnected { source: Some(ConnectError::PeerShuttingDown), .. }) => {
                Self::Draining
            }
            error => Self::Failed(error),
        }
    }
}

impl Unanswered {
    /// Recognizes the cause in the text with which a contact reports a failed forwarding.
    fn forwarded(contact: NodeName, error: String) -> Self {
        match &*error {
            "method cannot be forwarded" => Self::Older(contact),
            "callee is draining or shutting down" => Self::Draining,
            text if text.starts_with("callee does not serve method") => Self::Off,
            _ => Self::NotForwarded(contact, error),
        }
    }
}

impl fmt::Display for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => {
                write!(f, "does not answer: its inspection is off (`Config::inspection`)")
            }
            Self::Older(node) => write!(f, "is left out: {node} has a version of the library without this query"),
            Self::Incompatible => write!(f, "has a newer, incompatible version: update this tool"),
            Self::Draining => write!(f, "is draining or shutting down"),
            Self::NotForwarded(contact, error) => write!(f, "does not answer through {contact}: {error}"),
            Self::TooLong => write!(f, "sends a list of more than {MAX_PAGES} pages"),
            Self::Failed(error) if is_timeout(error) => write!(
                f,
                "does not respond ({}): its process is stopped, frozen or overloaded, or the network drops its packets",
                explain(error)
            ),
            Self::Failed(error) => write!(f, "does not answer: {}", explain(error)),
        }
    }
}

/// Returns whether a call failed for lack of a response, and not for a known reason.
fn is_timeout(error: &CallError) -> bool {
    match error {
        CallError::NotSent(SendError::NotConnected { source: Some(cause), .. }) => {
            matches!(cause, ConnectError::Timeout(_) | ConnectError::HandshakeTimeout | ConnectError::ConnectionLost)
        }
        error => matches!(error, CallError::NotSent(_) | CallError::Timeout(_)),
    }
}

/// A connection to a cluster.
pub(crate) struct Cluster {
    pub(crate) node: Node,
    pub(crate) timeout: Duration,
    /// The member whose view the tool shows, followed by the members that replace it if it fails.
    contacts: RefCell<Vec<NodeName>>,
    /// Members that the tool reaches only through the contact.
    outbound_only: RefCell<BTreeSet<NodeName>>,
}

/// Maximum number of nodes that are asked at a time.
const CONCURRENT: usize = 64;

/// Time that a member may need to connect for a ping: `connect_timeout` of `Config::wan`.
pub(crate) const CONNECT_TIME: Duration = Duration::from_secs(10);

/// Number of members that can replace the contact.
const SPARE_CONTACTS: usize = 3;

/// Maximum number of pages of a list, so that a faulty node cannot send pages forever.
const MAX_PAGES: usize = 10_000;

impl Cluster {
    pub(crate) fn new(node: Node, contact: NodeName, timeout: Duration) -> Self {
        Self { node, timeout, contacts: vec![contact].into(), outbound_only: RefCell::default() }
    }

    /// Connects to the first node that responds.
    pub(crate) async fn connect(access: &Access) -> Result<Self, Failure> {
        if let Some(file) = &access.guest {
            let node = access.start_guest(file).await?;
            let member = gate::member(&node, access.timeout).await;
            if member.is_err() {
                node.shutdown().await;
            }
            return Ok(Self::new(node, member?, access.timeout));
        }
        let node = access.start_node(&access.cluster).await?;
        Self::connect_with(node, access).await
    }

    /// Like [`connect`](Self::connect), but members may already use the new cookie. After an interrupted rotation, some
    /// may reject the old one.
    pub(crate) async fn connect_during_rotation(access: &Access, new: &Cookie) -> Result<Self, Failure> {
        let node = access.start_node(&access.cluster).await?;
        let fault = |error: IdentityError| Failure::Failed(FAILED, explain(&error));
        node.trust().accept(new).await.map_err(fault)?;
        if let Ok(cluster) = Self::connect_with(node.clone(), access).await
            && !cluster.is_cookie_rejected().await?
        {
            return Ok(cluster);
        }
        node.trust().present(new).await.map_err(fault)?;
        Self::connect_with(node, access).await
    }

    /// Returns whether members reject the cookie that this tool presents.
    async fn is_cookie_rejected(&self) -> Result<bool, Failure> {
        let dialable = self.live().await?.into_iter().filter(|name| self.forwarder(name).is_none());
        let errors = each(dialable, async |name| self.node.connect(name).timeout(self.timeout).await.err()).await;
        Ok(errors.iter().any(|(_, error)| {
            matches!(error, Some(ConnectError::Auth(AuthError::WrongCookie | AuthError::InvalidProof)))
        }))
    }

    async fn connect_with(node: Node, access: &Access) -> Result<Self, Failure> {
        let contacts = access.contacts()?;
        let mut failures = Vec::new();
        let mut drained = None;
        for contact in contacts {
            match access.connect(&node, contact).await.map(|name| Self::new(node.clone(), name, access.timeout)) {
                Ok(cluster) if contacts.len() > 1 && cluster.is_contact_draining().await => drained = Some(cluster),
                Ok(cluster) => return Ok(cluster),
                Err(error) => failures.push(unreachable(contact, &error)),
            }
        }
        drained.ok_or_else(|| Failure::Failed(NOT_CONNECTED, failures.join("\n       ")))
    }

    /// Replaces the hidden node by a member, which is kept in `joined` for its shutdown.
    pub(crate) async fn join<'a>(&self, access: &Access, joined: &'a mut Option<Self>) -> Result<&'a Self, Failure> {
        let node = access.join(&self.node, &self.contact()).await?;
        let cluster = joined.insert(Self::new(node, self.contact(), self.timeout));
        match tokio::time::timeout(self.timeout + CONNECT_TIME, cluster.node.ready()).await {
            Ok(Ok(())) => Ok(cluster),
            _ => {
                Err(Failure::Failed(FAILED, "cannot join the cluster as a client, which this command needs".to_owned()))
            }
        }
    }

    /// Returns whether the contact accepts connections, but no queries.
    pub(crate) async fn is_contact_draining(&self) -> bool {
        matches!(self.ask(&self.contact(), InspectionClient::ACTIVITY, ()).await, Err(Unanswered::Draining))
    }

    /// Returns the member whose view the tool shows.
    pub(crate) fn contact(&self) -> NodeName {
        self.contacts.borrow()[0].clone()
    }

    /// Returns whether the tool is a guest. Its gate then forwards each query, as the contact.
    pub(crate) fn is_guest(&self) -> bool {
        distribute::__companion::is_guest(&self.node)
    }

    /// Returns the member through which the tool reaches a node, if it cannot dial the node.
    pub(crate) fn forwarder(&self, node: &NodeName) -> Option<NodeName> {
        Some(self.contact()).filter(|contact| self.is_guest() || contact != node && self.is_outbound_only(node))
    }

    pub(crate) fn is_outbound_only(&self, node: &NodeName) -> bool {
        self.outbound_only.borrow().contains(node)
    }

    /// Calls a method of the inspection service.
    pub(crate) async fn ask<Q: Message, R: Message>(
        &self,
        node: &NodeName,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Unanswered> {
        self.ask_within(self.timeout, node, method, request).await
    }

    /// Like [`ask`](Self::ask), with another time limit.
    pub(crate) async fn ask_within<Q: Message, R: Message>(
        &self,
        timeout: Duration,
        node: &NodeName,
        method: Method<Q, R>,
        request: Q,
    ) -> Result<R, Unanswered> {
        let Some(contact) = self.forwarder(node) else {
            return Ok(self.node.call(node, method, request).timeout(timeout).await?);
        };
        let request = bare_envelope(&request).map_err(CallError::from)?;
        let client = match self.is_guest() {
            true => InspectionClient::new(&self.node, GATE),
            false => InspectionClient::new(&self.node, &contact),
        };
        let call = client.forward(node.clone(), method.name().to_owned(), request);
        match call.timeout(timeout).await {
            Ok(Ok(response)) => response.decode().map_err(|_| Unanswered::Incompatible),
            Ok(Err(error)) => Err(Unanswered::forwarded(contact, error)),
            Err(error) => Err(Unanswered::NotForwarded(contact, explain(&error))),
        }
    }

    /// Reads all pages of a list.
    pub(crate) async fn list<T: Message>(
        &self,
        node: &NodeName,
        method: Method<PageRequest, Page<T>>,
        mut request: PageRequest,
    ) -> Result<Vec<T>, Unanswered> {
        let mut items = Vec::new();
        for _ in 0..MAX_PAGES {
            let page = self.ask(node, method.clone(), request.clone()).await?;
            items.extend(page.items);
            match page.next {
                Some(next) => request.after = Some(next),
                None => return Ok(items),
            }
        }
        Err(Unanswered::TooLong)
    }

    /// Returns the nodes that have a member of a group, in the view of the contact.
    pub(crate) async fn group(&self, name: &str) -> Result<Vec<NodeName>, Failure> {
        self.members().await?;
        let mut request = PageRequest::default();
        request.prefix = name.to_owned();
        let groups = self.list(&self.contact(), InspectionClient::GROUPS, request).await;
        let groups = groups.map_err(|error| Failure::Failed(FAILED, format!("{} {error}", self.contact())))?;
        Ok(groups.iter().filter(|group| group.name == name).map(|group| group.node.name().clone()).collect())
    }

    /// Returns the node that has a registered name, in the view of the contact.
    pub(crate) async fn owner(&self, name: &str) -> Result<Option<NodeName>, Failure> {
        let mut request = PageRequest::default();
        request.prefix = name.to_owned();
        let page = self.ask(&self.contact(), InspectionClient::NAMES, request).await;
        let page = page.map_err(|error| Failure::Failed(FAILED, format!("{} {error}", self.contact())))?;
        Ok(page.items.first().filter(|entry| entry.name == name).map(|entry| entry.owner.node().name().clone()))
    }

    /// Returns the members in the view of the contact, ordered by name. If the contact fails, a member of its last
    /// answer replaces it.
    pub(crate) async fn members(&self) -> Result<Vec<Member>, Failure> {
        let (contacts, mut failures) = (self.contacts.borrow().clone(), Vec::new());
        for contact in contacts {
            match self.list(&contact, InspectionClient::MEMBERS, PageRequest::default()).await {
                Ok(mut members) => {
                    members.sort_by_cached_key(|member| natural(member.id.name()));
                    self.adopt_view(contact, &members).await?;
                    return Ok(members);
                }
                Err(error) => failures.push(format!("{contact} {error}")),
            }
        }
        Err(Failure::Failed(FAILED, failures.swap_remove(0)))
    }

    async fn adopt_view(&self, contact: NodeName, members: &[Member]) -> Result<(), Failure> {
        let name = |member: &Member| member.id.name().clone();
        let usable = members.iter().filter(|member| member.state == MemberState::Alive && !member.outbound_only);
        let spare = usable.map(name).filter(|name| *name != contact).take(SPARE_CONTACTS);
        self.contacts.replace([contact.clone()].into_iter().chain(spare).collect());
        self.outbound_only.replace(members.iter().filter(|member| member.outbound_only).map(name).collect());
        let trust = self.node.trust();
        if trust.allow_list().is_some() {
            let allowed = members.iter().map(name).fold(AllowList::new(), AllowList::name);
            trust.set_allow_list(Some(allowed)).await.map_err(|error| Failure::Failed(FAILED, explain(&error)))?;
        }
        Ok(())
    }

    /// Returns the live members.
    pub(crate) async fn live(&self) -> Result<Vec<NodeName>, Failure> {
        let live = self.members().await?.into_iter().filter(|member| member.state.is_live());
        Ok(live.map(|member| member.id.name().clone()).collect())
    }

    /// Finds members by their names, or by the part before the `@` or the address after it, if that is unique.
    pub(crate) async fn find(&self, names: &[String]) -> Result<Vec<NodeName>, Failure> {
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let members = self.members().await?;
        let find = |text: &String| {
            let mut found: Vec<_> = members.iter().filter(|member| member.id.name().local() == text).collect();
            // A single word is never taken for a host, or `drain` could hit another node than a forgotten one.
            if found.is_empty()
                && (text.contains(['@', ':']) || text.parse::<Ipv4Addr>().is_ok())
                && let Ok(contact) = Contact::parse(text)
            {
                found.extend(members.iter().filter(|member| contact.denotes(member.id.name())));
            }
            // Earlier runs of a program may have had other ports.
            if found.iter().any(|member| member.state != MemberState::Left) {
                found.retain(|member| member.state != MemberState::Left);
            }
            let found: Vec<_> = found.into_iter().map(|member| member.id.name()).collect();
            match &found[..] {
                [one] => Ok((*one).clone()),
                [] => Err(Failure::Failed(
                    NO_SUCH_NODE,
                    format!("{} knows no member {text}: see `distribute members`", self.contact()),
                )),
                several => {
                    let names: Vec<_> = several.iter().map(|name| name.as_str()).collect();
                    Err(Failure::Failed(NO_SUCH_NODE, format!("{text} is ambiguous: {}", names.join(", "))))
                }
            }
        };
        names.iter().map(find).collect()
    }

    /// Like [`find`](Self::find), but the default is the contact.
    pub(crate) async fn find_or_contact(&self, names: &[String]) -> Result<Vec<NodeName>, Failure> {
        if names.is_empty() { Ok(vec![self.contact()]) } else { self.find(names).await }
    }

    /// Like [`find`](Self::find), but the default is all live members.
    pub(crate) async fn find_or_live(&self, names: &[String]) -> Result<Vec<NodeName>, Failure> {
        if names.is_empty() { self.live().await } else { self.find(names).await }
    }
}

/// Returns whether a member is a client that has left. Tables omit it, because each run of a program may add one.
pub(crate) fn is_finished_client(member: &Member) -> bool {
    member.client && member.state == MemberState::Left
}

/// Asks several nodes at the same time. The results are ordered by node.
pub(crate) async fn each<T>(
    nodes: impl IntoIterator<Item = NodeName>,
    ask: impl AsyncFn(&NodeName) -> T,
) -> Vec<(NodeName, T)> {
    let asking = stream::iter(nodes).map(async |node| (node.clone(), ask(&node).await));
    let mut answers: Vec<_> = asking.buffer_unordered(CONCURRENT).collect().await;
    answers.sort_by_cached_key(|(node, _)| natural(node));
    answers
}

#[cfg(test)]
mod tests {
    use distribute::sim::Network;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn single_word_is_not_taken_for_a_host() {
        let (network, cookie) = (Network::new(1), Cookie::generate());
        network.set_dns("web", &[[10, 0, 0, 1].into()]);
        let builder = |name, host| Node::member(name, cookie.clone()).network(&network.host([10, 0, 0, host]));
        let db = builder("db@web", 1).start().await.unwrap();
        let tool = builder("tool@10.0.0.2", 2).hidden().start().await.unwrap();
        let cluster = Cluster::new(tool, db.name().clone(), Duration::from_secs(5));
        for (text, is_found) in [("db", true), ("db@web", true), ("web:4370", true), ("web", false)] {
            assert_eq!(cluster.find(&[text.to_owned()]).await.is_ok(), is_found, "{text}");
        }
    }
}
