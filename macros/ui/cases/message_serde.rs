use distribute::Message;
use serde::Serialize;

#[derive(Serialize, Message)]
#[serde(untagged)]
enum Untagged {
    A,
}

#[derive(Serialize, Message)]
enum UntaggedVariant {
    A,
    #[serde(untagged)]
    B(u8),
}

#[derive(Serialize, Message)]
#[serde(tag = "t", content = "c")]
enum TagAndContent {
    A,
}

#[derive(Serialize, Message)]
struct Flatten {
    #[serde(flatten)]
    a: (),
}

#[derive(Serialize, Message)]
enum FlattenInVariant {
    A {
        #[serde(flatten)]
        a: (),
    },
}

#[derive(Serialize, Message)]
struct SkipIf {
    #[serde(skip_serializing_if = "Option::is_none")]
    a: Option<u8>,
}

#[derive(Serialize, Message)]
struct SkipInOneDirection {
    #[serde(skip_serializing)]
    a: u8,
    #[serde(default, skip_deserializing)]
    b: u8,
}

#[derive(Serialize, Message)]
enum SkipVariantInOneDirection {
    #[serde(skip_deserializing)]
    A,
}

#[derive(Serialize, Message)]
enum SkipFirstVariant {
    #[serde(skip)]
    A,
    B,
}

#[derive(Serialize, Message)]
enum SkipFirstVariantInBothDirections {
    #[serde(skip_serializing, skip_deserializing)]
    A,
    B,
}

fn main() {}
