//! The commands that write node files, and keep the authority of their certificates.

mod authority;
mod new;

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use distribute::__companion::{
    MAX_NODE_FILE, Readers, Setting, Settings, create_file, decode_text, directory_of, read_file, replace_file,
    shell_word,
};
use distribute::NodeName;
use serde_json::json;

use self::authority::{Authority, Issued, LIST_FILE};
use self::new::New;
use crate::access::{Access, invalid, node_name};
use crate::help;
use crate::output::{FAILED, Failure, Output, USAGE, explain, time};

#[derive(Subcommand)]
pub(crate) enum AuthorityCommand {
    /// Creates an authority, which signs the certificates of nodes. Its cluster is that of --cluster.
    New {
        /// The new directory. Keep it off the machines of the nodes.
        directory: PathBuf,
    },
}

#[derive(Subcommand)]
pub(crate) enum NodeCommand {
    /// Writes the file with the settings of a node, and with its certificate or the cookie.
    #[command(after_long_help = help::NODE_NEW)]
    New(Box<New>),
    /// Gives a node file a new certificate and key, and keeps its other lines.
    ///
    /// The earlier certificate stays valid until it expires.
    Renew {
        /// The node file.
        file: PathBuf,
        #[command(flatten)]
        authority: Directory,
        #[command(flatten)]
        lifetime: Lifetime,
    },
    /// Revokes all certificates that were ever issued for a name, and says where to copy the new list.
    ///
    /// `node new` can give that name a new certificate afterwards.
    Revoke {
        /// The node. The part before the `@` is enough if it is unique.
        #[arg(value_name = "NODE")]
        holder: String,
        #[command(flatten)]
        authority: Directory,
    },
    /// Lists the certificates that an authority has issued.
    List(Directory),
}

#[derive(Args)]
pub(crate) struct Directory {
    /// The directory of `distribute authority new`.
    #[arg(long = "authority", value_name = "DIR")]
    path: PathBuf,
}

#[derive(Args)]
pub(crate) struct Lifetime {
    /// Lifetime of the certificate, such as `90d` or `1y`.
    #[arg(long = "expires", value_name = "TIME", default_value = "10y", value_parser = lifetime)]
    duration: Duration,
}

fn lifetime(text: &str) -> Result<Duration, &'static str> {
    const LONGEST: Duration = Duration::from_hours(1000 * 366 * 24);
    // humantime would take `6m`, which may mean months, as minutes.
    let is_ambiguous = text.trim_end().ends_with('m');
    let lifetime = humantime::parse_duration(text).ok().filter(|time| !is_ambiguous && time.as_secs() > 0);
    lifetime
        .filter(|time| *time <= LONGEST)
        .ok_or("expected a time such as `90d`, `6months` or `10y`, up to 1000 years")
}

impl AuthorityCommand {
    pub(crate) fn run(self, access: &Access, output: &Output) -> Result<(), Failure> {
        let Self::New { directory } = self;
        let cluster = [(Setting::Cluster.name().into(), access.cluster.clone().into())];
        Settings::read(None, &mut cluster.into_iter()).and_then(|settings| settings.cluster()).map_err(invalid)?;
        Authority::create(&directory, &access.cluster)?;
        let shown = directory.display();
        let text = format!(
            "Created an authority for the cluster `{}` in {shown}. It does not expire.\n\
             Its owner can pose as any node, so keep it off the machines of the nodes.\n\
             Back it up after each change, because it can revoke only the certificates that it knows.\n\
             Next: distribute node new NAME@HOST --authority {} --out FILE",
            access.cluster,
            shell_word(&directory)
        );
        output.report(&json!({ "directory": directory.to_string_lossy(), "cluster": access.cluster }), &text)
    }
}

impl NodeCommand {
    pub(crate) fn run(self, access: &Access, output: &Output) -> Result<(), Failure> {
        match self {
            Self::New(options) => options.run(access, output),
            Self::Renew { file, authority, lifetime } => renew(&file, &authority.path, lifetime.duration, output),
            Self::Revoke { holder, authority } => revoke(&holder, &authority.path, output),
            Self::List(authority) => list(&Authority::open(&authority.path)?, output),
        }
    }
}

fn renew(file: &Path, directory: &Path, lifetime: Duration, output: &Output) -> Result<(), Failure> {
    let mut authority = Authority::open(directory)?;
    // The new file is private in any case.
    let variables = [(Setting::SharedSecrets.name().into(), "true".into())];
    let settings = Settings::read(Some(file), &mut variables.into_iter()).map_err(invalid)?;
    let missing = |setting| {
        invalid(settings.invalid(setting, "it is not set; only a file from `node new --authority` can be renewed"))
    };
    let line = |setting| settings.text(setting).map_err(invalid)?.ok_or_else(|| missing(setting));
    let name = settings.name().map_err(invalid)?.ok_or_else(|| missing(Setting::NodeName))?;
    let cluster = settings.cluster().map_err(invalid)?.unwrap_or_else(|| "default".to_owned());
    let old_certificate = line(Setting::NodeCertBase64)?;
    let old_key = line(Setting::NodeKeyBase64)?;
    authority
        .check_renewable(old_certificate, &name)
        .map_err(|reason| Failure::Failed(FAILED, format!("{}: {reason}", file.display())))?;

    let bytes = read_file(file, MAX_NODE_FILE).map_err(|error| file_failure(file, &error))?.bytes;
    let text = decode_text(&bytes).map_err(|_| Failure::Failed(FAILED, format!("{} has changed", file.display())))?;
    let credentials = authority.issue(&name, &cluster, lifetime)?;
    let mut text = text.replace(old_certificate, &credentials.certificate).replace(old_key, &credentials.key);
    // The file may have a list of another origin, whose entries must stay.
    let old_list = settings.text(Setting::CrlBase64).map_err(invalid)?.filter(|list| authority.has_signed_list(list));
    if let Some((old_list, list)) = old_list.zip(credentials.list.as_ref()) {
        text = text.replace(old_list, list);
    }
    if text.len() as u64 > MAX_NODE_FILE {
        let reason = format!(
            "{} would have more than {MAX_NODE_FILE} bytes; `distribute node new` writes a new file",
            file.display()
        );
        return Err(Failure::Failed(FAILED, reason));
    }
    replace(file, &text, Readers::Owner)?;
    let mut text = format!(
        "Renewed {}. The certificate of {name} now expires on {}.\n\
         Copy it over the file of that node, which needs no restart.",
        file.display(),
        date(credentials.expires)
    );
    if credentials.list.is_none() {
        text += &list_advice(directory);
    }
    output.report(&json!({ "name": name, "file": file.to_string_lossy(), "expires": time(credentials.expires) }), &text)
}

fn list_advice(directory: &Path) -> String {
    format!("\nThe revocations do not fit into it, so copy {} beside it.", directory.join(LIST_FILE).display())
}

fn revoke(holder: &str, directory: &Path, output: &Output) -> Result<(), Failure> {
    let mut authority = Authority::open(directory)?;
    let name = find(&authority, holder)?;
    let count = authority.revoke(&name)?;
    let list = directory.join(LIST_FILE);
    let mut others: Vec<_> =
        authority.issued().iter().filter(|issued| issued.is_valid()).map(|issued| issued.name.as_str()).collect();
    others.sort_unstable();
    others.dedup();
    let text = format!(
        "Revoked {name}, with its {count} certificate(s). Each node accepts it until that node has the new list.\n\
         Copy {} into the directory of the node file of each other node, with the name {LIST_FILE}. They need no restart.\n{}",
        list.display(),
        others.iter().map(|other| format!("  {other}\n")).collect::<String>()
    );
    output.report(
        &json!({ "name": name, "certificates": count, "list": list.to_string_lossy(), "copy_to": others }),
        &text,
    )
}

/// Returns the only name of a certificate that a text denotes. A mistyped name would revoke nothing.
fn find(authority: &Authority, text: &str) -> Result<NodeName, Failure> {
    let full = node_name(text).ok();
    let names = authority.issued().iter().map(|issued| &issued.name);
    let mut found: Vec<_> = names.filter(|name| Some(*name) == full.as_ref() || name.local() == text).collect();
    found.sort_unstable();
    found.dedup();
    let reason = match found[..] {
        [name] => return Ok(name.clone()),
        [] => "the authority has issued no certificate for it; `distribute node list` shows the names".to_owned(),
        _ => format!("it may mean {}", found.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" or ")),
    };
    Err(Failure::Failed(crate::output::NO_SUCH_NODE, format!("cannot revoke {text}: {reason}")))
}

fn list(authority: &Authority, output: &Output) -> Result<(), Failure> {
    let state = |issued: &Issued| match issued.revoked {
        Some(_) => "revoked",
        None if issued.is_valid() => "valid",
        None => "expired",
    };
    let item = |issued: &Issued| {
        json!({
            "name": issued.name,
            "state": state(issued),
            "issued": time(issued.issued.into()),
            "expires": time(issued.expires.into()),
            "serial": issued.serial,
        })
    };
    let items: Vec<_> = authority.issued().iter().map(item).collect();
    let row = |item: &serde_json::Value| {
        ["name", "state", "issued", "expires", "serial"]
            .map(|field| item[field].as_str().unwrap_or_default().to_owned())
    };
    output.list(&items, ["NODE", "STATE", "ISSUED", "EXPIRES", "SERIAL"], row)
}

fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()[.."2000-01-01".len()].to_owned()
}

/// Writes a file that has either its old or its new content at any time.
fn replace(path: &Path, text: &str, readers: Readers) -> Result<(), Failure> {
    replace_file(path, text, readers).map_err(|error| Failure::Failed(FAILED, explain(&error)))
}

/// Writes a private file, which appears whole, and never replaces another one.
fn create(path: &Path, text: &str) -> Result<(), Failure> {
    create_file(path, text).map_err(|error| file_failure(path, &error))
}

fn file_failure(path: &Path, error: &dyn std::error::Error) -> Failure {
    Failure::Failed(FAILED, format!("{}: {}", path.display(), explain(error)))
}

fn usage(reason: impl Into<String>) -> Failure {
    Failure::Failed(USAGE, reason.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetime_has_bounds_and_no_ambiguous_unit() {
        assert!(["1s", "90min", "6months", "1000y"].into_iter().all(|text| lifetime(text).is_ok()));
        assert!(["0s", "999ms", "6m", "10", "1003y"].into_iter().all(|text| lifetime(text).is_err()));
    }
}
