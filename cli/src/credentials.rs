//! The commands that issue, show and revoke the credentials of guests.

pub(crate) mod names;
mod permissions;
mod revoke;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use distribute::guest::GuestCredential;
use serde_json::json;

use self::names::TypedName;
use self::revoke::Revoke;
use crate::access::{Access, invalid};
use crate::guests::expiry;
use crate::help;
use crate::output::{FAILED, Failure, Output, USAGE, explain, printable, time, warn};

#[derive(Subcommand)]
pub(crate) enum GuestCommand {
    /// Issues a credential with the cookie of the gates, which is in --cookie-file.
    #[command(after_long_help = help::GUEST_NEW)]
    New(New),
    /// Prints the name, the expiry and the permissions of a credential.
    Show {
        /// The credential.
        file: PathBuf,
    },
    /// Revokes all present credentials of guests, and prints their entries. Without names, prints the whole list.
    #[command(after_long_help = help::GUEST_REVOKE)]
    Revoke(Revoke),
}

#[derive(Args)]
#[command(group = ArgGroup::new("permissions").required(true).multiple(true))]
pub(crate) struct New {
    /// Name of the guest, such as `till-1@oslo`.
    #[arg(value_name = "GUEST", value_parser = TypedName::parse)]
    holder: TypedName,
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
    /// The new file, which on Unix only its owner can read. By default, the credential is printed.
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
        GuestCommand::Show { file } => show(&access.load_credential(&file).map_err(failed)?, output),
        GuestCommand::Revoke(options) => options.run(output),
    }
}

fn issue(options: New, access: &Access, output: &Output) -> Result<(), Failure> {
    let mut builder = GuestCredential::builder(options.holder.trimmed, options.expires.0).cluster(&access.cluster);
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
    if !access.has_cookie_option() {
        eprintln!("warning: signed with the cookie of the cluster; if the gates have another, pass --cookie-file");
    }
    if let Some(doubt) = names::doubt(credential.name()) {
        warn(format_args!("warning: the name {} is easy to mistake: {doubt}", names::shown(credential.name())));
    }
    permissions::warn_of_mistakes(&credential);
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
        ("name", names::shown(credential.name())),
        ("cluster", credential.cluster().to_owned()),
        ("issued", time(credential.issued())),
        ("expires", expiry(credential.expires())),
        ("call", listed(&calls)),
        ("serve", listed(&serves)),
        ("inspect", if credential.may_inspect() { "yes" } else { "no" }.to_owned()),
    ];
    output.text(&fields.map(|(name, value)| format!("{name:<9}{}\n", printable(&value))).concat())
}
