use distribute::Message;
use distribute_feeds::{Feed, FeedError, Latest, Publisher};
use serde::{Deserialize, Serialize};

const ONLINE: Feed<User> = Feed::new("chat.online").keep_latest();

#[derive(Clone, Serialize, Deserialize, Message)]
struct User {
    name: String,
    room: String,
}

/// Lists a user until it is dropped.
struct Visit(Publisher<User>, String);

impl Visit {
    fn begin(online: &Publisher<User>, connection: u64, user: &User) -> Result<Self, FeedError> {
        let key = format!("{}/{connection}", online.id());
        online.publish(&key, user)?;
        Ok(Self(online.clone(), key))
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        let _ = self.0.remove(&self.1);
    }
}

fn users(online: &Latest<User>) -> Vec<User> {
    online.to_map().into_iter().filter(|(key, _)| !online.is_outdated(key)).map(|(_, user)| user).collect()
}
