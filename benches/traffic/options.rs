//! Command-line options.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::load::Times;

pub(crate) const USAGE: &str = "\
usage: cargo bench --bench traffic -- [OPTIONS]
  --quick                  fewer and shorter rounds
  --only GROUP             one group of rows; again for another
  --rounds N               rounds of each group
  --seconds N              duration of each measurement
  --mtu BYTES              two network namespaces with this MTU, in place of loopback
  --runtime current|multi  runtime of both ends; the default is multi
  --svg FILE               draws the ratios";

/// Tokio runtime of each end.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RuntimeKind {
    Current,
    Multi,
}

impl RuntimeKind {
    pub(crate) fn build(self) -> tokio::runtime::Runtime {
        let mut builder = match self {
            Self::Current => tokio::runtime::Builder::new_current_thread(),
            Self::Multi => tokio::runtime::Builder::new_multi_thread(),
        };
        builder.worker_threads(2).enable_all().build().unwrap()
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Current => "current-thread",
            Self::Multi => "multi-thread",
        }
    }
}

pub(crate) struct Options {
    pub(crate) quick: bool,
    pub(crate) only: Vec<String>,
    pub(crate) rounds: usize,
    span: Option<Duration>,
    pub(crate) mtu: Option<u16>,
    pub(crate) runtime: RuntimeKind,
    pub(crate) svg: Option<PathBuf>,
}

impl Options {
    /// # Errors
    /// Returns a description of the invalid argument.
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut rounds = None;
        let mut options = Self {
            quick: false,
            only: Vec::new(),
            rounds: 0,
            span: None,
            mtu: None,
            runtime: RuntimeKind::Multi,
            svg: None,
        };
        while let Some(argument) = arguments.next() {
            let mut value = || arguments.next().ok_or_else(|| format!("{argument} needs a value"));
            match argument.as_str() {
                // Cargo passes this argument to every benchmark.
                "--bench" => {}
                "--quick" => options.quick = true,
                "--only" => options.only.push(value()?),
                "--rounds" => rounds = Some(parse_number(&value()?, 1..=100)?.into()),
                "--seconds" => options.span = Some(Duration::from_secs(parse_number(&value()?, 1..=20)?.into())),
                "--mtu" => options.mtu = Some(parse_number(&value()?, 1280..=9216)?),
                "--runtime" => options.runtime = parse_runtime(&value()?)?,
                "--svg" => options.svg = Some(value()?.into()),
                other => return Err(format!("unknown option {other}")),
            }
        }
        options.rounds = rounds.unwrap_or(if options.quick { 3 } else { 5 });
        Ok(options)
    }

    pub(crate) fn times(&self) -> Times {
        let millis = Duration::from_millis;
        if let Some(span) = self.span {
            Times { warm_up: span / 5, span }
        } else if self.quick {
            Times { warm_up: millis(60), span: millis(120) }
        } else {
            Times { warm_up: millis(150), span: millis(400) }
        }
    }
}

fn parse_number(text: &str, range: RangeInclusive<u16>) -> Result<u16, String> {
    text.parse().ok().filter(|number| range.contains(number)).ok_or_else(|| format!("{text} is not in {range:?}"))
}

fn parse_runtime(text: &str) -> Result<RuntimeKind, String> {
    match text {
        "current" => Ok(RuntimeKind::Current),
        "multi" => Ok(RuntimeKind::Multi),
        _ => Err("a runtime is current or multi".to_owned()),
    }
}
