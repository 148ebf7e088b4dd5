//! The cases and their contenders.

use std::fmt;
use std::time::Duration;

use measure::emulator::Path;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Alone,
    Upload,
    Cubic,
    Policer,
}

#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) kind: Kind,
    pub(crate) loss_percent: f64,
}

impl Case {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (kind, loss) = text.split_once(',').unwrap_or((text, "0"));
        let loss_percent = loss.parse().ok().filter(|loss| (0.0..100.0).contains(loss))?;
        Some(Self { kind: serde_json::from_value(kind.into()).ok()?, loss_percent })
    }

    pub(crate) fn contenders(self) -> Vec<Contender> {
        let mut contenders = vec![Contender::Calls, Contender::BASELINE, Contender::Tarpc(Control::Cubic)];
        match self.kind {
            Kind::Alone => contenders.extend([Contender::Mailboxes, Contender::Streams]),
            Kind::Upload => contenders.extend([Control::Bbr, Control::Cubic].map(Contender::SharedTarpc)),
            Kind::Cubic | Kind::Policer => {}
        }
        contenders
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let load = match self.kind {
            Kind::Alone => "calls alone",
            Kind::Upload => "calls and an upload",
            Kind::Cubic => "calls and an upload beside CUBIC",
            Kind::Policer => "calls and an upload at a policer",
        };
        write!(f, "{load}, {} % loss", self.loss_percent)
    }
}

/// Congestion control of TCP.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Control {
    Bbr,
    Cubic,
}

impl Control {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Bbr => "BBR",
            Self::Cubic => "CUBIC",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Contender {
    Calls,
    Mailboxes,
    Streams,
    /// Uploads on a second connection.
    Tarpc(Control),
    /// Uploads on the connection of its calls.
    SharedTarpc(Control),
}

impl Contender {
    pub(crate) const BASELINE: Self = Self::Tarpc(Control::Bbr);

    /// Returns `None` for distribute.
    pub(crate) fn tcp_control(self) -> Option<Control> {
        match self {
            Self::Calls | Self::Mailboxes | Self::Streams => None,
            Self::Tarpc(control) | Self::SharedTarpc(control) => Some(control),
        }
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Calls => write!(f, "distribute"),
            Self::Mailboxes => write!(f, "distribute, mailboxes"),
            Self::Streams => write!(f, "distribute, streams"),
            Self::Tarpc(control) => write!(f, "tarpc, {}", control.name()),
            Self::SharedTarpc(control) => write!(f, "tarpc, {}, one connection", control.name()),
        }
    }
}

/// One run of one contender.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Trial {
    pub(crate) kind: Kind,
    pub(crate) contender: Contender,
    pub(crate) path: Path,
    pub(crate) duration: Duration,
    pub(crate) call_interval: Duration,
    pub(crate) call_size: usize,
    pub(crate) piece_size: usize,
}
