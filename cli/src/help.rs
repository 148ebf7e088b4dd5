//! The texts that `--help` adds to the short help. They are the reference of the tool.
//!
//! clap prints them as they are, so they are wrapped here to fit into 100 columns. The text of an option replaces
//! its doc comment, and therefore repeats it.

pub(crate) const ABOUT: &str = "\
Shows and changes clusters of the Rust library distribute.

The tool needs the address of one member, and the cookie of the cluster or a certificate. It
connects as a hidden node: it does not become a member, and stores no names or votes. It dials the
hosts in the names of the members, and reaches outbound-only members through the given one.

Each answer is the view of one node. During a partition, compare the sides with
`distribute -n NODE members`.

Where a command takes nodes, the part before the `@` or the address is enough if it is unique, as in
`distribute sessions shop 10.0.0.3`. `distribute COMMAND --help` explains the output of a command.";

pub(crate) const SERVICES: &str = "\
Columns:
  REQUEST, RESPONSE  The tags of the types. For an entity, their names in its source code.
  CALLS              The calls and casts that have ended since the node started.
  CALLS/S            The calls per second during --interval.
  FAILURES           The calls that were rejected, ended without a response, or returned the `Err`
                     of a `Result`.
  P50, P99           The median and the 99th percentile of the time from the arrival of a request to
                     the end of its handler. Their error is at most 25%. In the JSON, `p50` and
                     `p99` are seconds.

The methods of actors are messages, so they are not listed.";

pub(crate) const DESCRIBE: &str = "\
The nodes describe their own types, so the tool needs no schema files. NODES is the number of
members that serve a method with these types.

If a type has a binary form and a text form, this command shows the binary one. For example, a
`Uuid` appears as `bytes`, although you write it as text in a call. `any` stands for a type without
a fixed structure, such as a tagged enum.";

pub(crate) const CALL: &str = "\
Examples:
  distribute call Shop.place '{\"item\":\"tea\",\"count\":2}'
  distribute call Shop.place - --group shops < order.json
  distribute call chat.room.post '\"hello\"' --entity lobby

The tool calls services and entities, but not actors or methods that take a stream of requests. The
callee needs inspection, and its middleware applies as it does to any caller. A stream of responses
is printed until it ends.

To call an outbound-only node, the tool joins the cluster as a client for the time of the call. That
needs a member that relays.

Integers can have up to 128 bits. Any other number that would lose digits is rejected, unless it is
for a float, so put a long `Decimal` in quotes. A key of a map that is neither a text nor a number
is printed as a string that contains its JSON.

Exit status:
  1  The call has failed, or a response is an `Err`.
  2  The JSON does not match the type, so no handler has run. The message names the field.
     Misspelled fields are rejected too, except within a type that `describe` shows as `any`.";

pub(crate) const ENTITIES: &str = "\
There is a row for each kind and host.

Columns:
  STATUS   `joining`, `active`, `draining`, or `isolated` from the majority of the hosts.
  VERSION  The version of the state in the build of the host.
  LEASE    The remaining time of its lease, or `expired`.
  SHARDS   Its share of the 1,024 shards.
  ACTIVE   Its entities in memory, including those whose activation has failed.
  WAITING  The calls that wait for these entities.
  SAVES    The saves since the host started.
  MOVES    The shards that it has received and given away since it started.

A `-` marks a host that the store lists, but that the tool cannot ask, because it has failed, is
outbound-only, or belongs to another cluster. The JSON has all counters under `stats`.";

pub(crate) const KEYS: &str = "This command activates no entity.";

pub(crate) const ENTITY: &str = "\
The JSON has the fields `kind`, `key`, `shard` and `host`. If the host was started with
`show_state`, it also has `state`, which is `null` for a key without a stored state. This command
does not activate the entity.";

pub(crate) const QUEUES: &str = "\
There is a row for each consumer of a queue. A queue without a consumer has one row, whose BACKLOG
counts the messages that a new consumer would receive.

Columns:
  USED     The size of the queue as a share of its limit. `full` means that it rejects the messages
           of some keys.
  BACKLOG  The messages that are neither acknowledged nor dead.
  OLDEST   The age of the oldest message in the backlog.
  WORKERS  The connected workers.
  RUNNING  The messages that workers are handling.
  DEAD     The dead letters, which `distribute dead-letters` lists.
  DELAYED  The messages of the queue whose delay has not ended. They are in no backlog yet.";

pub(crate) const DEAD_LETTERS: &str = "\
The tool prints the id, the key, the age, the attempts and the last error of each dead letter. The
hosts allow this command with `queues.host(store).manage_dead_letters()`.

With --content, the JSON of each dead letter also has the field `content`, or else `content_error`.
The tool has only the shape of a message, so it cannot show one that has its own encoding.

Examples:
  distribute dead-letters shop.orders billing --content
  distribute dead-letters shop.orders billing --retry all";

pub(crate) const STORE_STATUS: &str = "\
Without a quorum, the table has the view of the voters that respond.

Columns:
  ROLE    `leader` or `follower` for a voter. A `learner` receives the state, and does not vote yet.
          A node `outside` has a file that the store does not use. A `failed` node cannot use its
          file, and a `missing` one is drained or does not respond.
  BEHIND  The entries that another voter has applied, and this one has not. A few are normal.
  STATE   The size of the data and of its indexes.
  LOG     The size of the recent writes, with which other voters catch up.
  FREE    The space into which the file can grow. New data needs 128 MiB on a quorum.

In the JSON, the sizes are in bytes, and an unknown value is `null`.";

pub(crate) const STORE_BACKUP: &str = "\
A voter copies its state to its own disk, verifies the copy, and sends it. Writes continue meanwhile.
If a voter fails, the tool tries the next one. FILE appears when it is complete and on the disk, and
never replaces another file. `SqliteStore` opens it, and the guide explains how to restore it.

Example:
  distribute store backup \"shop-$(date +%F).db\"";

pub(crate) const FEEDS: &str = "\
There is a row for each pair of a publisher and a subscribing node.

Columns:
  PUBLISHED  The publications of the publisher so far, including removals.
  HISTORY    The newest publications, which the publisher still has.
  KEYS       The keys with a latest value.
  LAG        The publications by which the subscribing node is behind. If its LAG exceeds the
             HISTORY, it can get a gap.

To ask an outbound-only publisher, the tool joins the cluster as a client.";

pub(crate) const SUBSCRIBE: &str = "\
The tool joins the cluster as a client. Publishers do not wait for it.

Fields:
  event       One of the events below.
  key, value  The key and the value of a publication.
  reason      The cause of a gap: `overrun`, `undecodable` or `publisher_lost`.
  publisher   The node, the generation and the number of the publisher.

Events:
  value        The publisher has published a value.
  removed      It has removed a key.
  gap          Publications may be missing before the next one.
  interrupted  The publisher cannot be reached, so its values may be outdated.
  current      The subscription has caught up with the publisher.
  cleared      Its earlier values no longer apply. It has ended, or sends its latest values again.";

pub(crate) const TOP: &str = "\
Faulty members come first, and clients that have left are not shown. The events are from the member
to which the tool is connected. If that member fails, the tool connects to another one. This command
prints no JSON.

Columns:
  STATE         The state in the membership list. `drained` is a member that is drained or shutting
                down, and `silent` is one that is alive but does not respond to the tool.
  UP            The time since the node started.
  RTT           The round-trip time from the tool.
  MSG↑, MSG↓    Outgoing and incoming messages per second.
  CALL↑, CALL↓  Outgoing and incoming calls per second. The queries of the tool are not counted.
  UNREAD        The unread messages in the mailboxes of the node.
  BLK           Its blocked senders.
  ERR           Failed calls, dropped messages, panics and lost sessions since `top` started.
  P50, P99      The latencies of the calls in the last 30 to 60 seconds, or of all calls if there
                were none in that time.

Keys:
  Up, Down  Select a node. PgUp, PgDn, Home and End move further.
  s         Sorts by another column.
  /         Filters by name. Enter keeps the filter, and Esc clears it.
  c         Shows which nodes are connected to each other.
  m         Gives all space below the table to the methods. They are yellow after new failures.
  p         Pauses the view.
  q         Quits.";

pub(crate) const PING: &str = "The exit status is 1 if a member does not respond.";

pub(crate) const DOCTOR: &str = "\
The tool connects to every member, reads its state, and lets each member ping up to 16 others. Each
finding is a problem, a warning or a note, and has a cause such as `wrong-cookie` or
`queue-no-workers`. The exit status is 1 if there is a problem, so this command can run as a check
after a deployment. In the JSON, a finding has the fields `severity`, `cause`, `subject`, `text` and
`advice`.

The tool also looks for nodes that run outside of the cluster, for example after a restart with an
old cookie. For that, it dials up to 64 members that have left, and up to 64 addresses whose
credentials a member has rejected in the last 30 seconds. It omits this search if you name nodes, or
if it connects as a guest or through a tunnel.

If you name nodes, the tool prints how they are connected: directly, or through which relay and why.
Without names, it lists only the relayed connections. A relayed connection is a note and not a
problem, and so is the tunnel of a member (`tunnelled`). A failure of the tool's own tunnel has the
cause `tunnel-failed`.";

pub(crate) const TRUST: &str = "\
Example:
  distribute cookie new new-cookie
  distribute trust new-cookie

The command has three steps: all members accept the new cookie, then they present it, and then they
reject the old one. If a member does not complete a step, the command stops. The cluster keeps
working, and you can run the command again.

Afterwards, replace the cookie file on each host. A node that starts with the old cookie cannot
join, and `doctor` reports it as `wrong-cookie`.

This command cannot exclude a member, because it gives the new cookie to all of them. To exclude
one, distribute the new cookie yourself.

`Config::management` is off by default, because it allows every holder of the cookie to take nodes
out of service and to replace the cookie.";

pub(crate) const DRAIN: &str = "\
The process keeps running, so stop it afterwards. The exit status is 1 if handlers or jobs have
not ended after --wait. For an outbound-only node, the member to which the tool connects needs
`Config::management` too.

The command refuses a voter without which the replicated store has no quorum, unless it is the only
one. Drained voters count as absent.

`Config::management` is off by default, because it allows every holder of the cookie to take nodes
out of service and to replace the cookie.";

pub(crate) const FORCE_LEAVE: &str = "\
Use this command for members that will not return. The other members stop dialling them, and `ping`,
`doctor` and `trust` ignore them. The voters of an election do not change.

The command rejects a node that any member reports as alive, or that responds to the tool or to one
of up to 16 members that ping it. It warns of members that it cannot ask.

The tool cannot tell a dead member from one behind a partition, so make sure that the process has
ended. If it still runs, it returns when the partition ends. For a moment, even the members on its
own side may then list it as left, so that their monitors fire and its names are hidden.";

pub(crate) const GUEST_NEW: &str = "\
Example:
  distribute guest new pump-17@site-4 --cookie-file guests.cookie --expires 90d \\
      --call 'Meter.*' --serve 'Pump.*' --out pump.guest

Each device needs its own name. The part after the `@` is only a label, which nothing dials. A
permission is the name of a method, or `Service.*` for all methods of a service. If your cluster has
a name, add --cluster.

Copy the file to the device, and keep its mode at 600. On Windows, the file has the permissions of
its directory, so make that private.

With --inspect, the credential is for an operator, who passes it to this tool with --guest. The
gates must be started with `inspection()` for that.";

pub(crate) const GUEST_REVOKE: &str = "\
Arguments after `--list FILE`:
  (none)                     Prints the list. With --create, it starts an empty one.
  GUEST                      Revokes all present credentials of the name.
  GUEST --issued-until TIME  Revokes the credentials that were issued until that time, as `guest
                             show` prints it.
  --credential FILE          Revokes this credential and the earlier ones of its name, but not its
                             successor.
  GUEST --remove             Removes the entry, which makes its credentials valid again.

A renewal keeps the time of issue, so an entry covers a credential together with all its renewals.
To replace a leaked credential, first install one from `guest new`, and then revoke the old one with
--credential.

All gates need the same list. Share or copy the file, but do not edit it, because it has a checksum.
After you remove or lower an entry, `doctor` fails for ten minutes, because the gates cannot tell
that change from an older file. The guest tries again after about a minute, or after 10 to 20
minutes if it has been rejected for a long time.

The tool cannot know whether a name exists, so check the result with `distribute guests`. An entry
matches the exact bytes before the `@`, and the tool warns about a name that looks like a pattern or
has unusual characters. It prints a name outside of ASCII also with escapes, such as
`k/U+00E4/sse@oslo`, and accepts that form.

If an argument begins with a quote or a byte order mark, the tool revokes the name both with and
without that character. Write the character as an escape to revoke only the name that has it. A name
that begins with `-` must follow `--`.";

pub(crate) const NODE_NEW: &str = "\
Examples:
  distribute node new cloud@203.0.113.10 --authority pki --out cloud.node
  distribute node new ann@laptop --authority pki --join 203.0.113.10 --outbound-only --out ann.node
  distribute node new admin@tool --authority pki --join 203.0.113.10 --tool --out admin.node
  distribute node new shop@10.0.0.2 --cookie-file cluster.cookie --preset lan --out shop.node

A program reads the file with `Node::from_file`, or with `Node::from_env` if
DISTRIBUTE_NODE_FILE names it. The documentation of `Node::from_env` lists all its lines.

With both --authority and --cookie-file, the node needs the cookie as a second factor.";

pub(crate) const READY: &str = "\
It asks only the node of the variables or of the node file, on this machine. That node is
serving once it has joined its cluster and its program awaits `Node::stopped` or
`Node::run_until_signal`, and until it drains. With a replicated store, that must work too.

With certificates, pass the file of `distribute node new --tool` with --node-file, and the
address of the node with --node. With port 0, also pass --node. An outbound-only node
accepts no connection, so its program must report `Node::is_serving` itself.";

pub(crate) const RELAY: &str = "\
The relay is an ordinary member without an application. It is fully trusted, so keep the
directory of the authority off its machine.

If the machine does not have the address in the name of the node, as in most clouds, the
relay listens on all addresses. It applies a renewed node file and a new revoked.pem
without a restart.

It logs to the standard error. RUST_LOG sets the filter, such as `distribute=debug`.";

pub(crate) const OPTION_NODE: &str = "\
Node to which the tool connects: `host:port` or `name@host:port`. The default port is
4370.

At an address, the tool accepts any node that has the credentials of the cluster. Of
several nodes, separated by commas, it uses the first one that responds.

With a URL such as `ws://localhost:4370`, the tool reaches all live members through a
tunnel. It then needs no UDP, and does not look up the hosts of the members. The member at
that URL must call `listen_for_tunnels`, for which a loopback address is enough if you use
`kubectl port-forward` or `ssh -L`.";

pub(crate) const OPTION_NODE_FILE: &str = "\
Node file with the addresses and credentials of the cluster. [env: DISTRIBUTE_NODE_FILE]

Without this option, the tool reads the variables of `Node::from_env`. With it, only
DISTRIBUTE_SHARED_SECRETS and DISTRIBUTE_ALLOW_PASSPHRASE apply, except for `relay`.
Without --node, it connects to the node of these settings, or else to its seeds.

It uses their cookie. It uses their name and certificate only if their role is `tool`, as
in the file from `distribute node new --tool`.";

/// The end of each error about missing credentials.
pub(crate) const ACCESS: &str = "\
pass the node file of a member with --node-file, or its cookie with --cookie-file. With certificates, the tool needs a \
file of its own: `distribute node new admin@tool --authority DIR --join HOST --tool --out admin.node`";

pub(crate) const OWN_CERTIFICATE: &str = "\
these settings have the certificate of a member, and the tool would replace that member in the cluster. Create a file \
for the tool with `distribute node new admin@tool --authority DIR --join HOST --tool --out admin.node`, and pass it with \
--node-file. With another PKI, pass --ca, --cert, --key and --name";

pub(crate) const OPTION_GUEST: &str = "\
File with the credential of a guest that may inspect. It replaces the cookie, and --node
is then a gate.

A guest cannot read values or change the cluster, so the tool rejects `call`, `keys`,
`entity`, `dead-letters`, `cancel`, `purge`, `subscribe`, `trust`, `drain` and
`force-leave`.";

pub(crate) const OPTION_CA: &str = "\
PEM file with the trusted authorities. [env: DISTRIBUTE_CA]

A PKI needs all of --ca, --cert, --key and --name. Add --cookie-file if the members also
require a cookie. The tool applies only the revocation lists that are in the files of --ca
and --cert.";

pub(crate) const OPTION_CERT: &str = "\
PEM file with the certificate of this tool.

Issue it as for a node, with a name that no member has. The host in that name does not
have to exist. If the members have an allow list, it must contain the name.";

pub(crate) const OPTION_CERT_NAMES: &str = "\
How certificates name their nodes: `Identity::certificate_names` of the members.
[env: DISTRIBUTE_CERT_NAMES]

`any` needs a cookie. With `host` and no cookie, a certificate proves only a host, so an
address in --node must have the host that is in the name of the node. For a tunnel, add
the name of its member, as in `--node ws://localhost:4370,shop@HOST`.";
