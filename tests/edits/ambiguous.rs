//! A program with versions that a reader could confuse. It is a test of its own, because no node starts in it.

extern crate strict_tokio as tokio;

use distribute::error::StartError;
use distribute::message::{Envelope, Shapes};
use distribute::{Cookie, Message, Node};
use serde::{Deserialize, Serialize};

/// Defines two versions with a tag.
macro_rules! versions {
    ($($tag:literal $(($($option:tt)*))?: $old:item $new:item)*) => {$(
        #[allow(dead_code)]
        const _: () = {
            #[derive(Serialize, Deserialize, Message)]
            #[message(tag = $tag)]
            $old

            #[derive(Serialize, Deserialize, Message)]
            #[message(tag = $tag, version = 2, previous = Old, $($($option)*)?)]
            $new

            impl From<Old> for New {
                fn from(_: Old) -> Self {
                    unreachable!("the check runs no conversion")
                }
            }
        };
    )*};
}

versions! {
    "alias": struct Old { amount: u64 } struct New { #[serde(alias = "amount")] cents: u64 }
    "default": struct Old { amount: u64 } struct New { #[serde(default)] cents: u64 }
    "longer": struct Old { amount: u64 } struct New { amount: u64, currency: String }
    "newtype": struct Old(u32); struct New(u64);
    "same": struct Old { amount: u64 } struct New { amount: u64 }
    "tagged": #[serde(tag = "type")] enum Old { A } #[serde(tag = "type")] enum New { A }
    "transparent": #[serde(transparent)] struct Old(u64); #[serde(transparent)] struct New(f64);
    "variant": enum Old { A(u64), B } enum New { A(u64), C }

    "fine.renamed": struct Old { id: u8, amount: u64 } struct New { id: u8, cents: u64 }
    "fine.retyped": struct Old { id: u64 } struct New { id: String }
    "fine.text": enum Old { A(u32) } struct New(String);
    "fine.variants": enum Old { Euros(u64) } enum New { Cents(u64) }
    "fine.appended" (readable_since = 1): struct Old { id: u8 } struct New { id: u8, note: String }
    "fine.stored" (same_fields = true): struct Old { amount: u64 } struct New { amount: u64 }
}

#[tokio::test]
async fn nothing_starts_and_the_error_names_each_ambiguous_type() {
    let error = Node::member("a@127.0.0.1:0", Cookie::generate()).start().await.unwrap_err();
    let StartError::AmbiguousVersion { reason } = error else { panic!("{error}") };
    let tags: Vec<_> = reason.lines().map(|line| line.split('`').nth(1).unwrap()).collect();
    assert_eq!(tags, ["alias", "default", "longer", "newtype", "same", "tagged", "transparent", "variant"]);

    let stored = Envelope::from_bytes(b"\xe1\x02u8\0\0\0\x01\0\0\0\x01\x01\x07"[..].into()).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let errors = [
        Envelope::new(&7u8).unwrap_err().to_string(),
        stored.decode::<u8>().unwrap_err().to_string(),
        Shapes::new().check(directory.path().join("shapes.txt")).unwrap_err().to_string(),
    ];
    assert!(errors.iter().all(|error| error.contains(&reason)), "{errors:?}");
}
