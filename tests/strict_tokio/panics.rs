//! The panics in the tasks of each runtime.

use std::collections::HashMap;
use std::panic::{self, PanicHookInfo};
use std::sync::{LazyLock, Mutex, MutexGuard, Once, PoisonError};
use std::thread;

use tokio::runtime::{Handle, Id};

/// Lets the tasks of the current runtime panic from now on, if the message contains this text.
pub fn expect_panics(text: &str) {
    let runtime = Handle::current().id();
    runtimes().entry(runtime).or_default().expected.push(text.to_owned());
}

#[derive(Default)]
struct Panics {
    expected: Vec<String>,
    /// Messages with their locations.
    unexpected: Vec<String>,
}

/// Records the panics of a runtime, and panics on drop if one was not expected.
#[derive(Debug)]
pub(crate) struct Watch(Id);

impl Watch {
    pub(crate) fn new(runtime: &Handle) -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let print = panic::take_hook();
            panic::set_hook(Box::new(move |panic| {
                print(panic);
                record(panic);
            }));
        });
        runtimes().insert(runtime.id(), Panics::default());
        Self(runtime.id())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let unexpected = runtimes().remove(&self.0).unwrap_or_default().unexpected;
        if let Some(first) = unexpected.first()
            && !thread::panicking()
        {
            panic!("tasks had {} unexpected panics; the first one {first}", unexpected.len());
        }
    }
}

fn runtimes() -> MutexGuard<'static, HashMap<Id, Panics>> {
    static RUNTIMES: LazyLock<Mutex<HashMap<Id, Panics>>> = LazyLock::new(Mutex::default);
    RUNTIMES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn record(panic: &PanicHookInfo<'_>) {
    // Outside of a task, a panic reaches the test by itself.
    let (Some(_), Ok(runtime)) = (tokio::task::try_id(), Handle::try_current()) else { return };
    let text = panic.to_string();
    if let Some(panics) = runtimes().get_mut(&runtime.id())
        && !panics.expected.iter().any(|expected| text.contains(expected))
    {
        panics.unexpected.push(text);
    }
}
