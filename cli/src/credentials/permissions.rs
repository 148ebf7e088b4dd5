//! Common mistakes in permissions. They are no errors, because a method can have any name.

use distribute::guest::GuestCredential;

use crate::output::warn;

const FEED: &str = "write `feed.NAME.publish`, `feed.NAME.subscribe` or `feed.NAME.*`";
const QUEUE: &str = "write `queue.NAME.send`";
const SERVICE: &str = "write `Service.method`, `Service.*` or `feed.NAME.*`";

pub(super) fn warn_of_mistakes(credential: &GuestCredential) {
    let calls = credential.calls().map(|permission| (permission, advice(permission)));
    let serves = credential.serves().map(|permission| (permission, advice_for_serving(permission)));
    for (permission, advice) in calls.chain(serves) {
        if let Some(advice) = advice {
            warn(format_args!("warning: {permission:?} may match no method; {advice}"));
        }
    }
}

fn advice_for_serving(permission: &str) -> Option<&'static str> {
    match permission.split_once('.') {
        Some(("feed" | "queue", _)) => Some("feeds and queues need --call, in both directions"),
        _ => advice(permission),
    }
}

fn advice(permission: &str) -> Option<&'static str> {
    let parts: Vec<_> = permission.split('.').collect();
    let is_service = |part: &str| part.starts_with(char::is_uppercase);
    let is_word = |part: &&str| !part.is_empty() && part.chars().all(|c| c.is_alphanumeric() || "_-*".contains(c));
    // The name of a feed or queue may contain dots.
    let is_name = |parts: &[&str]| match parts {
        [] | [_, .., "publish" | "subscribe" | "send"] => false,
        _ => parts
            .iter()
            .all(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_graphic() || c.is_alphanumeric())),
    };
    match parts.as_slice() {
        ["feed", name @ .., "publish" | "subscribe" | "*"] | ["queue", name @ .., "send" | "*"] if is_name(name) => {
            None
        }
        ["feed" | "feeds", ..] => Some(FEED),
        ["queue" | "queues", ..] => Some(QUEUE),
        ["entity" | "entities" | "topic" | "group", _, ..] => Some("a guest reaches only the services of its gate"),
        ["inspect"] => Some("use --inspect"),
        [name, "publish" | "subscribe"] if !is_service(name) => Some(FEED),
        [name, "send"] if !is_service(name) => Some(QUEUE),
        [.., method] if is_service(method) => Some(SERVICE),
        [.., service, method, _] if is_service(service) && !is_service(method) => Some(SERVICE),
        _ if parts.iter().all(is_word) => None,
        _ => Some(SERVICE),
    }
}
