//! The commands that issue, show and revoke the credentials of guests.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args, Subcommand};
use distribute::NodeName;
use distribute::guest::{GuestCredential, Revocations};
use serde_json::json;

use crate::access::{Access, invalid, node_name};
use crate::guests::{expiry, short_name};
use crate::output::{FAILED, Failure, Output, USAGE, explain, printable, time};

#[derive(Subcommand)]
pub(crate) enum GuestCommand {
    /// Issues a credential with the cookie of the gates, which is in --cookie-file.
    New(New),
    /// Prints the name, the expiry and the permissions of a credential.
    Show {
        /// The credential.
        file: PathBuf,
    },
    /// Revokes all present credentials of guests, and prints their entries. Without names, prints the whole list.
    Revoke {
        /// The guests, such as `till-1@oslo`.
        #[arg(value_name = "GUEST", value_parser = node_name)]
        guests: Vec<NodeName>,
        /// The file that the gates read.
        #[arg(long, value_name = "FILE")]
        list: PathBuf,
        /// Creates the file if it does not exist.
        #[arg(long)]
        create: bool,
    },
}

#[derive(Args)]
#[command(group = ArgGroup::new("permissions").required(true).multiple(true))]
pub(crate) struct New {
    /// Name of the guest, such as `till-1@oslo`.
    #[arg(value_name = "GUEST", value_parser = node_name)]
    holder: NodeName,
    /// Lifetime, such as `12h` or `90d`, or `never`.
    #[arg(long, value_parser = lifetime)]
    expires: Lifetime,
    /// Methods that it may call, such as `Meter.*`, `feed.NAME.publish`, `feed.NAME.subscribe` or `queue.NAME.send`.
    #[arg(long, value_name = "METHOD", value_delimiter = ',', group = "permissions")]
    call: Vec<String>,
    /// Methods that it may serve.
    #[arg(long, value_name = "METHOD", value_delimiter = ',', group = "permissions")]
    serve: Vec<String>,
    /// Lets it inspect the cluster with this tool.
    #[arg(long, group = "permissions")]
    inspect: bool,
    /// The new file, which only its owner can read. By default, the credential is printed.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

#[derive(Clone)]
struct Lifetime(Option<Duration>);

fn lifetime(text: &str) -> Result<Lifetime, &'static str> {
    match humantime::parse_duration(text) {
        Ok(lifetime) if !lifetime.is_zero() => Ok(Lifetime(Some(lifetime))),
        _ if text == "never" => Ok(Lifetime(None)),
        _ => Err("expected a time such as `12h` or `90d`, or `never`"),
    }
}

fn failed(error: impl std::error::Error) -> Failure {
    Failure::Failed(FAILED, explain(&error))
}

pub(crate) fn run(command: GuestCommand, access: &Access, output: &Output) -> Result<(), Failure> {
    match command {
        GuestCommand::New(options) => issue(options, access, output),
        GuestCommand::Show { file } => show(&GuestCredential::load(file).map_err(failed)?, output),
        GuestCommand::Revoke { guests, list, create } => revoke(&guests, &list, create, output),
    }
}

fn issue(options: New, access: &Access, output: &Output) -> Result<(), Failure> {
    let mut builder = GuestCredential::builder(options.holder, options.expires.0).cluster(&access.cluster);
    for method in &options.call {
        builder = builder.call(method.trim());
    }
    for method in &options.serve {
        builder = builder.serve(method.trim());
    }
    if options.inspect {
        builder = builder.inspect();
    }
    let credential = builder.issue(&access.cookie()?).map_err(invalid)?;
    if !access.has_cookie_option {
        eprintln!("warning: signed with the cookie of the cluster; if the gates have another, pass --cookie-file");
    }
    for permission in credential.calls().chain(credential.serves()).filter(|permission| is_doubtful(permission)) {
        eprintln!("warning: {permission:?} may match no method; write `Service.method`, `Service.*` or `feed.NAME.*`");
    }
    match options.out {
        None if output.json => output.json_text(&json!({ "credential": credential.reveal() }).to_string()),
        None => output.text(&credential.reveal()),
        Some(file) if file.exists() => Err(Failure::Failed(USAGE, format!("{} exists", file.display()))),
        Some(file) => {
            credential.save(file).map_err(failed)?;
            show(&credential, output)
        }
    }
}

/// Recognizes common mistakes. They are no errors, because a method can have any name.
fn is_doubtful(permission: &str) -> bool {
    let is_service = permission.starts_with(char::is_uppercase) && !permission.contains('.');
    is_service || matches!(permission, "feed.*" | "queue.*")
}

fn show(credential: &GuestCredential, output: &Output) -> Result<(), Failure> {
    let calls: Vec<_> = credential.calls().collect();
    let serves: Vec<_> = credential.serves().collect();
    if output.json {
        let fields = json!({
            "name": credential.name(),
            "cluster": credential.cluster(),
            "issued": time(credential.issued()),
            "expires": credential.expires().map(time),
            "call": calls,
            "serve": serves,
            "inspect": credential.may_inspect(),
        });
        return output.json_text(&fields.to_string());
    }
    let listed = |methods: &[&str]| if methods.is_empty() { "-".to_owned() } else { methods.join(", ") };
    let fields = [
        ("name", short_name(credential.name())),
        ("cluster", credential.cluster().to_owned()),
        ("issued", time(credential.issued())),
        ("expires", expiry(credential.expires())),
        ("call", listed(&calls)),
        ("serve", listed(&serves)),
        ("inspect", if credential.may_inspect() { "yes" } else { "no" }.to_owned()),
    ];
    output.text(&fields.map(|(name, value)| format!("{name:<9}{}\n", printable(&value))).concat())
}

fn revoke(guests: &[NodeName], path: &Path, may_create: bool, output: &Output) -> Result<(), Failure> {
    // A new list at a mistyped path would revoke nothing.
    if !may_create && !path.exists() {
        return Err(Failure::Failed(USAGE, format!("{} does not exist; --create starts a new list", path.display())));
    }
    let is_change = !guests.is_empty() || !path.exists();
    let _lock = is_change.then(|| lock(path)).transpose()?;
    let mut list = if path.exists() { Revocations::load(path).map_err(failed)? } else { Revocations::default() };
    for guest in guests {
        list.revoke(guest, SystemTime::now());
    }
    if is_change {
        list.save(path).map_err(failed)?;
    }
    let is_shown =
        |name: &NodeName| guests.is_empty() || guests.iter().any(|guest| short_name(guest) == short_name(name));
    for (name, until) in list.iter().filter(|(name, _)| is_shown(name)) {
        let text = format!("{} is revoked, if it was issued until {}", short_name(name), time(until));
        output.line(&json!({ "name": name, "issued_until": time(until) }), |_| text)?;
    }
    Ok(())
}

/// Keeps two processes from losing each other's entries. The list itself cannot be locked, because it is replaced.
fn lock(list: &Path) -> Result<File, Failure> {
    let mut path = list.canonicalize().unwrap_or_else(|_| list.into()).into_os_string();
    path.push(".lock");
    // Another user may have created it.
    let opened = File::create(&path).or_else(|error| File::open(&path).map_err(|_| error));
    let locked = opened.and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| Failure::Failed(FAILED, format!("cannot lock {}: {error}", path.display())))
}
