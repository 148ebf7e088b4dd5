//! The command line.

use std::path::PathBuf;

use distribute::NodeName;

use crate::Error;
use crate::node_options::NodeOptions;
use crate::protocol::ShopId;

pub(crate) const HELP: &str = "usage:
  shops                                  starts three backends and five tills on this machine
  shops backend --name NAME --gate NAME  starts one backend, such as a@10.0.0.1 with gate@10.0.0.1:4371
  shops issue REGION/SHOP                writes the credential of a till into DIRECTORY/REGION/SHOP
  shops till --join GATE                 starts one till, whose credential is in DIRECTORY

options:
  --data DIRECTORY  place of all files; default shops-data
  --port PORT       first port for HTTP on 127.0.0.1, or 0 for any; default 8091
  --join ADDRESS    another backend, or for a till a gate; can be repeated
  --store NAME      the backend with the SQLite file, if that is on another machine
  --webhook URL     backends also post each sale there, with the token in WEBHOOK_TOKEN
  --child           also stops at the end of its input

options of a backend's node:";

pub(crate) struct Options {
    pub(crate) role: Role,
    pub(crate) data: PathBuf,
    pub(crate) port: u16,
    pub(crate) webhook: Option<String>,
    pub(crate) is_child: bool,
}

pub(crate) enum Role {
    All,
    Backend(BackendOptions),
    /// With the addresses of its gates.
    Till(Vec<String>),
    Issue(ShopId),
}

pub(crate) struct BackendOptions {
    pub(crate) node: NodeOptions,
    pub(crate) gate: String,
    pub(crate) store: Option<NodeName>,
}

impl Options {
    /// Returns `None` for `--help`.
    pub(crate) fn parse() -> Result<Option<Self>, Error> {
        let mut arguments = pico_args::Arguments::from_env();
        if arguments.contains(["-h", "--help"]) {
            return Ok(None);
        }
        let data = arguments.opt_value_from_str("--data")?.unwrap_or_else(|| "shops-data".into());
        let port = arguments.opt_value_from_str("--port")?.unwrap_or(8091);
        let webhook = arguments.opt_value_from_str("--webhook")?;
        let is_child = arguments.contains("--child");
        let join: Vec<String> = arguments.values_from_str("--join")?;
        let role = match arguments.subcommand()?.as_deref() {
            None => Role::All,
            Some("backend") => Role::Backend(BackendOptions {
                node: NodeOptions::take(&mut arguments)?.ok_or("a backend needs --name or --node-file")?.join(&join),
                gate: arguments.value_from_str("--gate")?,
                store: arguments.opt_value_from_str("--store")?,
            }),
            Some("till") if join.is_empty() => return Err("a till needs --join with the address of a gate".into()),
            Some("till") => Role::Till(join),
            Some("issue") => Role::Issue(arguments.opt_free_from_str()?.ok_or("name a shop, such as north/oslo")?),
            Some(unknown) => return Err(format!("unknown command {unknown:?}\n{HELP}").into()),
        };
        match arguments.finish().first() {
            Some(unknown) => Err(format!("unknown argument {unknown:?}\n{HELP}").into()),
            None => Ok(Some(Self { role, data, port, webhook, is_child })),
        }
    }
}
