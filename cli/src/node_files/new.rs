//! The command that writes a node file.

use std::path::PathBuf;

use clap::Args;
use distribute::__companion::{Readers, Setting, Settings};
use distribute::{Cookie, NodeName};
use serde_json::json;

use super::authority::{Authority, LIST_FILE};
use super::{Lifetime, create, date, directory_of, list_advice, replace, usage};
use crate::access::{Access, invalid, node_name, trimmed};
use crate::output::{Failure, Output, time};

#[derive(Args)]
#[command(mut_arg("duration", |expires| expires.requires("authority")))]
pub(crate) struct New {
    /// Name of the node. Others dial its host, as in `cloud@203.0.113.10`, unless it is outbound-only, as in `ann@laptop`.
    #[arg(value_name = "NODE", value_parser = node_name)]
    holder: NodeName,
    /// The new file, which on Unix only its owner can read.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Replaces the file if it exists.
    #[arg(long)]
    force: bool,
    /// The directory of `distribute authority new`, which signs a certificate. Without it, the file has the cookie.
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    lifetime: Lifetime,
    /// A member through which the node joins: `host`, `host:port` or its name. May be repeated.
    #[arg(long, value_name = "SEED")]
    join: Vec<String>,
    /// The number of nodes that start the cluster without waiting for all seeds. Use 1 for each of several relays.
    #[arg(long, value_name = "NODES")]
    bootstrap_expect: Option<usize>,
    /// Other nodes cannot dial this one, for example because it is behind a NAT.
    #[arg(long)]
    outbound_only: bool,
    /// The node decides on no names. Use it for a node that comes and goes.
    #[arg(long)]
    client: bool,
    /// The file is for this tool, and not for a member.
    #[arg(long, conflicts_with_all = ["client", "listen_for_tunnels", "advertise"])]
    tool: bool,
    /// Local address, if the machine does not have the one in the name. Behind a forwarded port, use `0.0.0.0`.
    #[arg(long, value_name = "ADDRESS")]
    bind: Option<String>,
    /// A further address at which other nodes dial this one. May be repeated.
    #[arg(long, value_name = "ADDRESS")]
    advertise: Vec<String>,
    /// The URL of a tunnel server, for a network without UDP. May be repeated.
    #[arg(long, value_name = "URL")]
    tunnel: Vec<String>,
    /// The TCP address at which the node serves tunnels, such as `0.0.0.0:8080`.
    #[arg(long, value_name = "ADDRESS")]
    listen_for_tunnels: Option<String>,
    /// Timeouts for the network. Use the same preset on all nodes.
    #[arg(long, default_value = "wan", value_parser = ["lan", "wan", "local"])]
    preset: String,
}

type Lines = Vec<(Setting, String)>;

impl New {
    pub(super) fn run(&self, access: &Access, output: &Output) -> Result<(), Failure> {
        self.check()?;
        let authority = self.authority.as_deref().map(Authority::open).transpose()?;
        let cluster = match &authority {
            Some(authority) if !access.has_cluster => authority.cluster().to_owned(),
            _ => access.cluster.clone(),
        };
        let mut lines = self.lines(&cluster);
        check_values(&lines)?;
        if authority.is_none() || access.has_cookie_option() {
            let cookie = self.cookie(access)?;
            lines.extend(Cookie::from_text(&cookie).is_err().then(|| (Setting::AllowPassphrase, "true".to_owned())));
            lines.push((Setting::Cookie, cookie));
        }
        let mut expires = None;
        let mut advice = String::new();
        if let Some(mut authority) = authority {
            let credentials = authority.issue(&self.holder, &cluster, self.lifetime.duration)?;
            expires = Some(credentials.expires);
            lines.push((Setting::Crl, LIST_FILE.to_owned()));
            // Without that line, the node does not start before it has the file.
            if let Some(list) = credentials.list {
                lines.push((Setting::CrlBase64, list));
            } else {
                authority.copy_list(directory_of(&self.out))?;
                advice = list_advice(directory_of(&self.out));
            }
            // The key is last, so that a file that is cut off anywhere is invalid.
            lines.extend([
                (Setting::CaBase64, credentials.authority),
                (Setting::NodeCertBase64, credentials.certificate),
                (Setting::NodeKeyBase64, credentials.key),
            ]);
        }
        let lines: String = lines.iter().map(|(setting, value)| format!("{setting}={value}\n")).collect();
        let text = format!("# A node file of distribute. It is a secret: only its owner may read it.\n{lines}");
        if self.force {
            replace(&self.out, &text, Readers::Owner)?
        } else {
            create(&self.out, &text)?
        }

        let expiry = expires.map(|time| format!(" Its certificate expires on {}.", date(time))).unwrap_or_default();
        let text = format!(
            "Wrote {} for {}.{expiry}\nThe file is a secret. Copy it to its machine with `scp -p`, so that only its owner can read it.{advice}",
            self.out.display(),
            self.holder
        );
        output.report(
            &json!({ "name": self.holder, "file": self.out.to_string_lossy(), "expires": expires.map(time) }),
            &text,
        )
    }

    /// Finds the mistakes before a certificate is issued.
    fn check(&self) -> Result<(), Failure> {
        if !self.force && self.out.symlink_metadata().is_ok() {
            let hint = "--force replaces it, and `distribute node renew` only its certificate";
            return Err(usage(format!("{} exists; {hint}", self.out.display())));
        }
        if !directory_of(&self.out).is_dir() || self.out.is_dir() {
            return Err(usage(format!("{} is no file in an existing directory", self.out.display())));
        }
        if (self.outbound_only || self.tool) && self.join.is_empty() && self.tunnel.is_empty() {
            return Err(usage("no member can dial this node, so it needs --join with the address of one"));
        }
        if self.authority.is_some() && self.holder.port() == 0 {
            return Err(usage("a certificate contains the port of its node, so that cannot be 0"));
        }
        Ok(())
    }

    fn lines(&self, cluster: &str) -> Lines {
        let roles = [(self.client, "client"), (self.outbound_only, "outbound-only"), (self.tool, "tool")];
        let roles: Vec<_> = roles.into_iter().filter_map(|(is_set, role)| is_set.then_some(role)).collect();
        let list = |items: &[String]| items.iter().map(|item| trimmed(item)).collect::<Vec<_>>().join(",");
        let lines = [
            (Setting::NodeName, self.holder.to_string()),
            (Setting::Cluster, cluster.to_owned()),
            (Setting::Role, roles.join(",")),
            (Setting::Seeds, list(&self.join)),
            (Setting::BootstrapExpect, self.bootstrap_expect.map(|nodes| nodes.to_string()).unwrap_or_default()),
            (Setting::Bind, list(self.bind.as_slice())),
            (Setting::Advertise, list(&self.advertise)),
            (Setting::Tunnels, list(&self.tunnel)),
            (Setting::ListenForTunnels, list(self.listen_for_tunnels.as_slice())),
            (Setting::Preset, self.preset.clone()),
        ];
        lines.into_iter().filter(|(_, value)| !value.is_empty()).collect()
    }

    fn cookie(&self, access: &Access) -> Result<String, Failure> {
        if !access.is_cookie_given() && !std::path::Path::new("cluster.cookie").exists() {
            return Err(usage(
                "a node needs a secret: pass --cookie-file with the file of `distribute cookie new FILE`, or --authority \
                 with the directory of `distribute authority new DIR`",
            ));
        }
        let cookie = access.cookie()?.reveal();
        if !is_plain(&cookie) {
            return Err(usage(
                "this passphrase would need quotes in a node file; use a cookie from `distribute cookie new`",
            ));
        }
        Ok(cookie)
    }
}

/// Checks the lines as a node would.
fn check_values(lines: &Lines) -> Result<(), Failure> {
    let lines_with_secret = lines.iter().cloned().chain([(Setting::Cookie, Cookie::generate().reveal())]);
    let mut variables = lines_with_secret.map(|(setting, value)| (setting.name().into(), value.into()));
    let settings = Settings::read(None, &mut variables).map_err(invalid)?;
    settings.builder().map(drop).map_err(invalid)?;
    match lines.iter().find(|(_, value)| !is_plain(value)) {
        Some((setting, _)) => Err(invalid(settings.invalid(*setting, "the value would need quotes in a node file"))),
        None => Ok(()),
    }
}

/// Returns whether Docker, Compose, systemd and a node all read the same value without quotes.
fn is_plain(value: &str) -> bool {
    !value.contains(|c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '`' | '\\' | '$'))
}
