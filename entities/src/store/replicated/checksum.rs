//! The checksum of each row in the file of a voter. Without it, one flipped bit would let the voters diverge, because the
//! stored rows decide on the result of each write.
//!
//! It is a generated column, so the statements of `SqliteStore` set it, although they do not name it.

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Error, Result};

use crate::store::sqlite::digest::feed;

/// The value is part of the format of the file.
fn checksum<'a>(values: impl Iterator<Item = ValueRef<'a>>) -> i64 {
    let mut hasher = crc32fast::Hasher::new();
    for value in values {
        feed(value, |bytes| hasher.update(bytes));
    }
    hasher.finalize().into()
}

/// Adds the function `row_checksum(COLUMNS)`, and `verified(checksum, COLUMNS)`, which is true or fails.
pub(super) fn add_functions(connection: &Connection) -> Result<()> {
    fn of_arguments(context: &Context<'_>, first: usize) -> i64 {
        checksum((first..context.len()).map(|index| context.get_raw(index)))
    }
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    connection.create_scalar_function("row_checksum", -1, flags, |context| Ok(of_arguments(context, 0)))?;
    connection.create_scalar_function("verified", -1, flags, |context| {
        match context.get_raw(0) == ValueRef::Integer(of_arguments(context, 1)) {
            true => Ok(true),
            false => Err(Error::UserFunctionError("a row has a wrong checksum".into())),
        }
    })
}
