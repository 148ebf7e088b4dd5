//! The command line.

use std::fmt;
use std::ops::RangeBounds;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use measure::emulator::Path;

use crate::case::{Case, Contender, Kind, Trial};

pub(crate) const USAGE: &str = "\
usage: cargo bench --bench wan -- [CASE[,LOSS]].. [OPTION]..
  CASE           alone, upload, cubic or policer; LOSS is in percent
  --rtt MS       round trip; default 40
  --mbit N       rate of the path; default 50
  --queue MS     queue of the bottleneck, or burst of the policer; default one round trip
  --calls N      calls per second; default 200
  --size BYTES   size of a request and of its response, from 8 to 4194304; default 64
  --piece BYTES  size of the pieces of an upload, from 1024 to 4194304; default 65536
  --rounds N     default 5
  --seconds N    measured time of a run; default 6
  --jobs N       contenders that upload at the same time, each on its own path; default 1
  --only TEXT    the contenders whose names contain this text, such as `distribute`
  --plot FILE    draws the ratios as SVG";

const CASES: [&str; 8] = ["alone,1", "alone,3", "upload", "upload,1", "upload,3", "upload,5", "cubic", "policer"];

/// Fits into a frame of tarpc.
const MAX_SIZE: usize = 4 << 20;

pub(crate) struct Options {
    pub(crate) cases: Vec<Case>,
    pub(crate) rounds: usize,
    pub(crate) jobs: usize,
    pub(crate) plot: Option<PathBuf>,
    only: String,
    rtt_ms: f64,
    mbit: f64,
    queue_ms: Option<f64>,
    calls: u32,
    call_size: usize,
    piece_size: usize,
    seconds: u64,
}

fn number<T: FromStr + PartialOrd>(text: Option<String>, range: impl RangeBounds<T>) -> Option<T> {
    text?.parse().ok().filter(|number| range.contains(number))
}

impl Options {
    pub(crate) fn parse() -> Result<Self, String> {
        let mut options = Self {
            cases: Vec::new(),
            rounds: 5,
            jobs: 1,
            plot: None,
            only: String::new(),
            rtt_ms: 40.0,
            mbit: 50.0,
            queue_ms: None,
            calls: 200,
            call_size: 64,
            piece_size: 65_536,
            seconds: 6,
        };
        let mut arguments = std::env::args().skip(1).filter(|argument| argument != "--bench");
        while let Some(argument) = arguments.next() {
            options
                .set(&argument, &mut arguments)
                .ok_or_else(|| format!("`{argument}` is unknown, or lacks a valid value\n{USAGE}"))?;
        }
        if options.cases.is_empty() {
            options.cases = CASES.map(|case| Case::parse(case).unwrap()).into();
        }
        match options.cases.iter().find(|case| options.contenders(**case).is_empty()) {
            Some(case) => Err(format!("`{}` matches no contender of: {case}", options.only)),
            None => Ok(options),
        }
    }

    fn set(&mut self, argument: &str, values: &mut impl Iterator<Item = String>) -> Option<()> {
        match argument {
            "--rtt" => self.rtt_ms = number(values.next(), 0.1..=2000.0)?,
            "--mbit" => self.mbit = number(values.next(), 0.1..=10_000.0)?,
            "--queue" => self.queue_ms = Some(number(values.next(), 0.0..=10_000.0)?),
            "--calls" => self.calls = number(values.next(), 1..=1_000_000)?,
            "--size" => self.call_size = number(values.next(), 8..=MAX_SIZE)?,
            "--piece" => self.piece_size = number(values.next(), 1024..=MAX_SIZE)?,
            "--rounds" => self.rounds = number(values.next(), 1..)?,
            "--seconds" => self.seconds = number(values.next(), 1..=3600)?,
            "--jobs" => self.jobs = number(values.next(), 1..)?,
            "--only" => self.only = values.next()?,
            "--plot" => self.plot = Some(values.next()?.into()),
            case => self.cases.push(Case::parse(case)?),
        }
        Some(())
    }

    pub(crate) fn contenders(&self, case: Case) -> Vec<Contender> {
        case.contenders().into_iter().filter(|contender| contender.to_string().contains(&self.only)).collect()
    }

    fn queue_ms(&self) -> f64 {
        self.queue_ms.unwrap_or(self.rtt_ms)
    }

    pub(crate) fn trial(&self, Case { kind, loss_percent }: Case, contender: Contender) -> Trial {
        let is_policed = kind == Kind::Policer;
        // The shares of two flows converge slowly.
        let seconds = if kind == Kind::Cubic { 3 * self.seconds } else { self.seconds };
        Trial {
            kind,
            contender,
            path: Path { mbit: self.mbit, rtt_ms: self.rtt_ms, loss_percent, queue_ms: self.queue_ms(), is_policed },
            duration: Duration::from_secs(seconds),
            call_interval: Duration::from_secs(1) / self.calls,
            call_size: self.call_size,
            piece_size: self.piece_size,
        }
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round trip of {} ms, {} Mbit/s, queue of {} ms, ", self.rtt_ms, self.mbit, self.queue_ms())?;
        write!(f, "{} calls of {} bytes per second, {} rounds", self.calls, self.call_size, self.rounds)
    }
}
