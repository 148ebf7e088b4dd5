//! The list of the operations of a [`Store`], and the code that is the same for each of them.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use super::Store;
use crate::error::StoreError;
use crate::{BoxFuture, catch_panic};

/// Calls a macro with its own arguments, and with the name, the input and the output of each operation.
macro_rules! with_operations {
    ($then:ident!($($arguments:tt)*)) => {
        $then! {
            $($arguments)*
            rows(str) -> Vec<$crate::store::Row>;
            swap([$crate::store::Change]) -> Vec<bool>;
            load([$crate::key::Key]) -> Vec<Option<distribute::Bytes>>;
            save([$crate::store::Write]) -> Vec<bool>;
            save_checked([$crate::store::CheckedWrite]) -> Vec<$crate::store::SaveOutcome>;
            load_timed([$crate::key::Key]) -> Vec<$crate::store::TimedState>;
            scan_timers($crate::store::TimerScan) -> Vec<(u64, $crate::key::Key)>;
            scan_keys($crate::store::KeyScan) -> Vec<$crate::key::Key>;
            remove_tombstones($crate::store::KeyScan) -> Option<$crate::key::Key>;
            save_with_records([$crate::store::RecordWrite]) -> Vec<$crate::store::SaveOutcome>;
            scan_records($crate::store::RecordScan) -> Vec<$crate::store::Record>;
            remove_records([$crate::store::RecordRemoval]) -> Vec<bool>;
        }
    };
}
pub(super) use with_operations;

/// A boxed future that stays `Sync`, because callers see the auto traits of an `async fn`.
pub(super) type SyncFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + Sync + 'a>>;

/// Defines each operation in an `impl Store` by the private method of the same name, whose future it boxes as `$future`.
///
/// An `async fn` is compiled in each crate that awaits it. Behind a plain function it is compiled once, in this crate.
macro_rules! boxed_operations {
    ($store:ty, $future:ident) => {
        $crate::store::operations::with_operations!(boxed_operations!($store, $future,));
    };
    ($store:ty, $future:ident, $($name:ident($input:ty) -> $output:ty;)+) => {
        $(async fn $name(&self, kind: &str, input: &$input) -> Result<$output, StoreError> {
            type Output = Result<$output, StoreError>;
            fn boxed<'a>(store: &'a $store, kind: &'a str, input: &'a $input) -> $future<'a, Output> {
                Box::pin(store.$name(kind, input))
            }
            boxed(self, kind, input).await
        })+
    };
}
pub(super) use boxed_operations;

/// Turns a panic into an outage, which leaves the effect unknown. The panic would end the task that repeats the operation.
fn without_panic<'a, T: 'a>(
    mut operation: BoxFuture<'a, Result<T, StoreError>>,
) -> BoxFuture<'a, Result<T, StoreError>> {
    Box::pin(poll_fn(move |task| match catch_panic(|| operation.as_mut().poll(task)) {
        Ok(poll) => poll,
        Err(panic) => Poll::Ready(Err(StoreError::Unavailable(panic))),
    }))
}

/// Forwards each method of [`Store`] from `Arc` and from [`DynStore`].
macro_rules! forward {
    ($($name:ident($input:ty) -> $output:ty;)+) => {
        impl<S: Store> Store for Arc<S> {
            $(fn $name(&self, kind: &str, input: &$input) -> impl Future<Output = Result<$output, StoreError>> + Send {
                <S as Store>::$name(self, kind, input)
            })+

            fn max_write_size(&self) -> usize {
                <S as Store>::max_write_size(self)
            }

            fn checkpoint(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
                <S as Store>::checkpoint(self)
            }
        }

        /// A [`Store`] behind a pointer. Its operations do not panic.
        pub(crate) trait DynStore: Send + Sync {
            $(fn $name<'a>(&'a self, kind: &'a str, input: &'a $input) -> BoxFuture<'a, Result<$output, StoreError>>;)+

            fn max_write_size(&self) -> usize;

            fn checkpoint(&self) -> BoxFuture<'_, Result<(), StoreError>>;
        }

        impl<S: Store> DynStore for S {
            $(fn $name<'a>(&'a self, kind: &'a str, input: &'a $input) -> BoxFuture<'a, Result<$output, StoreError>> {
                without_panic(Box::pin(async move { Store::$name(self, kind, input).await }))
            })+

            fn max_write_size(&self) -> usize {
                Store::max_write_size(self)
            }

            fn checkpoint(&self) -> BoxFuture<'_, Result<(), StoreError>> {
                without_panic(Box::pin(async move { Store::checkpoint(self).await }))
            }
        }
    };
}

with_operations!(forward!());
