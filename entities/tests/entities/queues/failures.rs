//! A failure is taken for what it is.

use std::error::Error;
use std::sync::Arc;

use distribute_entities::JobError;
use distribute_entities::queue::Cause;

use super::{NUMBERS, dead_letters, drained, send_numbers, start};

type Boxed = Box<dyn Error + Send + Sync>;

#[derive(Debug, thiserror::Error)]
enum Wrapper {
    #[error(transparent)]
    Transparent(Boxed),
    #[error("cannot bill")]
    Context(#[source] Boxed),
}

#[tokio::test(start_paused = true)]
async fn decision_survives_the_wrapping_of_its_error() {
    let wrappers: [fn(Boxed) -> Boxed; 6] = [
        |error| JobError::new(error).into(),
        |error| std::io::Error::other(error).into(),
        |error| Arc::<dyn Error + Send + Sync>::from(error).into(),
        |error| Wrapper::Transparent(error).into(),
        |error| Wrapper::Context(error).into(),
        |error| JobError::from(Wrapper::Context(error)).into(),
    ];
    let (_cluster, _host, queues) = start().await;
    send_numbers(&queues, wrappers.len() as u64).await;
    let consumer = queues.consumer(NUMBERS, "a");
    tokio::spawn(
        consumer.run(async move |job| Err(wrappers[job.value as usize](JobError::permanent("no card").into()))),
    );
    drained(&consumer).await;
    let letters = dead_letters(&consumer).await;
    assert_eq!(letters.len(), wrappers.len());
    for letter in letters {
        assert_eq!((letter.cause, letter.attempts), (Cause::Permanent, 1), "{letter:?}");
        assert!(letter.error.ends_with(": no card"), "{letter:?}");
    }
}
