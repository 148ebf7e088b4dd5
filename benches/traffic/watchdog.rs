//! Stops a run that hangs.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Time limit for a step, which normally takes one or two seconds.
const MAX_STEP: Duration = Duration::from_secs(40);
/// Time limit for the run. The full table with a hundred rounds takes less.
const MAX_RUN: Duration = Duration::from_secs(3600);

/// Exits the process when a step or the whole run takes too long. The far end then exits too, because its input ends.
pub(crate) struct Watchdog {
    step: Arc<Mutex<(&'static str, Instant)>>,
}

impl Watchdog {
    pub(crate) fn start() -> Self {
        let started = Instant::now();
        let step = Arc::new(Mutex::new(("the start", started)));
        let watched = step.clone();
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(Duration::from_millis(500));
                let (name, since) = *watched.lock().unwrap();
                if since.elapsed() > MAX_STEP || started.elapsed() > MAX_RUN {
                    eprintln!("gave up: {name} takes too long");
                    std::process::exit(1);
                }
            }
        });
        Self { step }
    }

    /// Starts the timer of the next step.
    pub(crate) fn step(&self, name: &'static str) {
        *self.step.lock().unwrap() = (name, Instant::now());
    }
}
