//! Compares the matching of keys with that of an MQTT broker.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use kit::World;

use crate::{Change, PRICES, read_until};

/// No pattern that starts with a wildcard matches this topic.
const END: &str = "$end";

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn random_path(rng: &mut fastrand::Rng, segments: &[&str]) -> String {
    Vec::from_iter((0..rng.usize(1..5)).map(|_| *rng.choice(segments).unwrap())).join("/")
}

#[tokio::test(start_paused = true)]
#[ignore = "needs mosquitto and its clients"]
async fn patterns_match_the_same_keys_as_in_mosquitto() {
    let directory = tempfile::tempdir().unwrap();
    let (socket, config) = (directory.path().join("socket"), directory.path().join("config"));
    // Only root can change the user, and another one could not create the socket.
    std::fs::write(&config, format!("listener 0 {}\nallow_anonymous true\nuser root\n", socket.display())).unwrap();
    let mut broker = Killed(Command::new("mosquitto").arg("-c").arg(config).stderr(Stdio::piped()).spawn().unwrap());
    let mut log = BufReader::new(broker.0.stderr.take().unwrap()).lines().map_while(Result::ok);
    log.find(|line| line.ends_with("running")).expect("the broker starts");
    std::thread::spawn(|| log.count());
    let client = |program, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.arg("--unix").arg(&socket).args(arguments);
        Killed(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap())
    };

    let rng = &mut fastrand::Rng::with_seed(kit::test_env::seeds(1..2).start);
    let keys = BTreeSet::from_iter((0..400).map(|_| random_path(rng, &["a", "A", "ab", "茶 x"])));
    for key in keys.iter().map(String::as_str).chain([END]) {
        assert!(client("mosquitto_pub", &["-r", "-q", "1", "-m", "1", "-t", key]).0.wait().unwrap().success());
    }
    let nodes = World::new(1).cluster(2).await;
    let publisher = PRICES.publisher(&nodes[0]).unwrap();
    let publish_all = || keys.iter().for_each(|key| publisher.publish(key, &1).unwrap());
    publish_all();
    let mut matches = 0;
    for _ in 0..400 {
        let pattern = random_path(rng, &["a", "A", "ab", "茶 x", "*", "*", "**", "**", "a*"]);
        let filter = pattern.replace("**", "#").replace('*', "+");
        let mut subscriber = client("mosquitto_sub", &["-W", "60", "-F", "%t", "-t", &filter, "-t", END]);
        let Ok(mut events) = PRICES.subscribe(&nodes[1], &pattern).await else {
            assert_eq!(subscriber.0.wait().unwrap().code(), Some(1), "{filter} is valid");
            continue;
        };
        let mut topics = BufReader::new(subscriber.0.stdout.take().unwrap()).lines();
        let expected =
            BTreeSet::from_iter(std::iter::from_fn(|| Some(topics.next().unwrap().unwrap()).filter(|it| it != END)));
        let expected = Vec::from_iter(expected.iter().map(|key| crate::value(key, 1)));
        assert_eq!(read_until(&mut events, Change::Current).await, expected, "latest values of {pattern}");
        publish_all();
        let mut live = Vec::new();
        while let Ok(event) = tokio::time::timeout(kit::millis(100), events.next()).await {
            live.push(event.unwrap().change);
        }
        assert_eq!(live, expected, "new values of {pattern}");
        matches += expected.len();
    }
    assert!(matches > 1000, "{matches}");
}
