use distribute::Message;

#[derive(Message)]
#[message(name = "a")]
struct UnknownOption;

#[derive(Message)]
#[message(tag = "a<b>")]
struct BracketsInTag;

#[derive(Message)]
#[message(tag = "")]
struct EmptyTag;

#[derive(Message)]
#[message(version = 0)]
struct VersionZero;

#[derive(Message)]
#[message(version = 2, readable_since = 3)]
struct ReadableSinceLaterVersion;

#[derive(Message)]
#[message(readable_since = 2)]
struct ReadableSinceWithoutVersion;

#[derive(Message)]
#[message(previous = u8)]
struct PreviousWithoutVersion;

#[derive(Message)]
struct Borrowed<'a>(&'a str);

#[derive(Message)]
#[message(version = 2, previous = u8)]
struct GenericWithPrevious<T>(T);

#[derive(Message)]
#[message(version = 2, readable_since = 1)]
struct GenericWithReadableSince<T>(T);

#[derive(Message)]
#[message(marker = U)]
struct UnknownMarker<T>(T);

fn main() {}

extern crate distribute_macros as distribute;
