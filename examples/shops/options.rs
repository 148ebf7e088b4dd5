//! The command line.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use distribute::NodeName;

use crate::node_options::NodeOptions;
use crate::protocol::ShopId;

/// Without a command, it starts three backends and five tills on this machine
#[derive(Parser)]
pub(crate) struct Options {
    #[command(subcommand)]
    pub(crate) role: Option<Role>,
    /// Place of all files
    #[arg(long, global = true, value_name = "DIRECTORY", default_value = "shops-data")]
    pub(crate) data: PathBuf,
    /// First port for HTTP on 127.0.0.1, or 0 for any
    #[arg(long, global = true, default_value_t = 8091)]
    pub(crate) port: u16,
    /// Backends also post each sale there, with the token in WEBHOOK_TOKEN
    #[arg(long, global = true, value_name = "URL")]
    pub(crate) webhook: Option<String>,
    /// Also stops at the end of its input
    #[arg(long = "child", global = true)]
    pub(crate) is_child: bool,
}

#[derive(Subcommand)]
pub(crate) enum Role {
    /// Starts one backend, such as a@10.0.0.1 with gate@10.0.0.1:4371
    Backend(Box<BackendOptions>),
    /// Starts one till, whose credential is in DIRECTORY
    Till {
        /// Address of a gate. May be repeated
        #[arg(long = "join", value_name = "GATE", required = true)]
        gates: Vec<String>,
    },
    /// Writes the credential of a till into DIRECTORY/REGION/SHOP
    Issue {
        /// Such as north/oslo
        #[arg(value_name = "REGION/SHOP")]
        shop: ShopId,
    },
}

#[derive(Args)]
pub(crate) struct BackendOptions {
    /// Name of the gate of this backend
    #[arg(long, value_name = "NAME")]
    pub(crate) gate: String,
    /// The backend with the SQLite file, if that is on another machine
    #[arg(long, value_name = "NAME")]
    pub(crate) store: Option<NodeName>,
    #[command(flatten)]
    pub(crate) node: NodeOptions,
}
