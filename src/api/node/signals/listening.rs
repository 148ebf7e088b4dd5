//! The handlers of signals. They stay once they are installed, so a signal must be kept until somebody asks for it.

use std::io;
use std::pin::pin;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use tokio::runtime::Handle;
use tokio::task::unconstrained;

use crate::util::sync::lock;

/// A kind of function that waits for a signal. A task may take one for its server, and the node must still stop.
#[derive(Clone, Copy)]
pub(super) enum Waiter {
    Program,
    Node,
}

/// For each [`Waiter`], the signals that none of its kind has received.
static UNRECEIVED: Mutex<Option<[Signals; 2]>> = Mutex::new(None);

/// Returns a future for the next signal, or for an earlier one that no waiter of this kind has received.
pub(super) fn listen(waiter: Waiter) -> io::Result<impl Future<Output = ()> + Send + Sync> {
    let mut unreceived = lock(&UNRECEIVED);
    let mut signals = Signals::new()?;
    let all = match &mut *unreceived {
        Some(all) => all,
        none => none.insert([Signals::new()?, Signals::new()?]),
    };
    signals.has_arrived = all[waiter as usize].has_arrived();
    let runtime = Handle::current();
    Ok(async move {
        signals.next().await;
        let _context = runtime.enter();
        let mut unreceived = lock(&UNRECEIVED);
        let [of_program, of_node] = unreceived.as_mut().expect("the handlers are installed");
        // Tokio wakes one receiver after the other, so these may not show the signal yet. A new one never shows it.
        let forget = |signals: &mut Signals| *signals = Signals::new().expect("the handlers are installed");
        forget(of_program);
        match waiter {
            Waiter::Program => of_node.has_arrived = true,
            Waiter::Node => forget(of_node),
        }
    })
}

/// Waits for a signal that arrives from now on.
pub(super) async fn further_signal() -> io::Result<()> {
    Signals::new()?.next().await;
    Ok(())
}

type Receiver = Box<dyn FnMut(&mut Context<'_>) -> Poll<Option<()>> + Send + Sync>;

struct Signals {
    receivers: Vec<Receiver>,
    has_arrived: bool,
}

macro_rules! receiver {
    ($signal:expr) => {{
        let mut signal = $signal?;
        Box::new(move |context: &mut Context<'_>| signal.poll_recv(context)) as Receiver
    }};
}

impl Signals {
    #[cfg(unix)]
    fn new() -> io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        static STOPS_AT_HANGUP: std::sync::LazyLock<bool> = std::sync::LazyLock::new(would_hangup_kill);
        let mut receivers =
            vec![receiver!(signal(SignalKind::terminate())), receiver!(signal(SignalKind::interrupt()))];
        if *STOPS_AT_HANGUP {
            receivers.push(receiver!(signal(SignalKind::hangup())));
        }
        Ok(Self { receivers, has_arrived: false })
    }

    #[cfg(windows)]
    fn new() -> io::Result<Self> {
        use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close};

        Ok(Self {
            receivers: vec![receiver!(ctrl_c()), receiver!(ctrl_break()), receiver!(ctrl_close())],
            has_arrived: false,
        })
    }

    async fn next(&mut self) {
        std::future::poll_fn(|context| {
            for receiver in &mut self.receivers {
                self.has_arrived |= receiver(context).is_ready();
            }
            if self.has_arrived { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn has_arrived(&mut self) -> bool {
        pin!(unconstrained(self.next())).poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }
}

/// Returns whether SIGHUP is neither ignored nor handled. Only Linux tells that without `unsafe`; see proc_pid_status(5).
#[cfg(unix)]
fn would_hangup_kill() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = |name| u128::from_str_radix(status.lines().find_map(|line| line.strip_prefix(name))?.trim(), 16).ok();
    ["SigIgn:", "SigCgt:"].into_iter().all(|name| mask(name).is_some_and(|mask| mask & 1 == 0))
}
