//! A slow, long and lossy path between the two namespaces, through `emulated_path.py`.

use std::fs::{self, File};
use std::process::Command;

use serde::{Deserialize, Serialize};

use crate::child::Process;
use crate::hosts::{ADD_FAR, FAR, NEAR, near_command, succeeds};

/// Conditions in each direction.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Path {
    pub mbit: f64,
    pub rtt_ms: f64,
    pub loss_percent: f64,
    /// Length of the queue, or of the burst that a policer allows.
    pub queue_ms: f64,
    pub is_policed: bool,
}

/// Numbers of packets towards the far end.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Packets {
    pub sent: f64,
    /// By the queue or the policer, without the random loss.
    pub dropped: f64,
    /// Delivered over 5 ms late, for lack of CPU time.
    pub late: f64,
}

pub struct Emulator(Process);

impl Emulator {
    /// Creates the far namespace and the path to it. [`near_command`] must have started this process.
    pub fn start(path: Path) -> Self {
        let mut python = Command::new("python3");
        python.args(["-c", include_str!("../emulated_path.py")]);
        let mut process = Process::start(python);
        process.ask::<()>(&path);
        let setup = format!(
            "{ADD_FAR} && ip link set far netns far &&
            ip address add {NEAR}/24 dev near && ip link set near txqueuelen 5000 up &&
            ip -n far address add {FAR}/24 dev far && ip -n far link set far txqueuelen 5000 up"
        );
        let status = Command::new("sh").args(["-c", &setup]).status().unwrap();
        assert!(status.success(), "cannot set up the path");
        Self(process)
    }

    /// Returns the packets since the previous call.
    pub fn take_packets(&mut self) -> Packets {
        self.0.ask(&())
    }
}

/// Checks that this user can emulate a path, and run CUBIC and BBR on it. The error has the reason.
pub fn check_machine() -> Result<(), String> {
    for program in ["unshare", "nsenter", "ip", "python3"] {
        Command::new(program).arg("-V").output().map_err(|error| format!("cannot run `{program}`: {error}"))?;
    }
    if !succeeds(near_command("sh").args(["-c", ADD_FAR])) {
        return Err("this user may not create network namespaces".to_owned());
    }
    let device = File::options().read(true).write(true).open("/dev/net/tun");
    device.map_err(|error| format!("cannot open /dev/net/tun: {error}"))?;
    let controls = fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control").unwrap_or_default();
    for control in ["cubic", "bbr"] {
        if !controls.split_whitespace().any(|available| available == control) {
            return Err(format!("TCP lacks {control}; run `sudo modprobe tcp_{control}`"));
        }
    }
    Ok(())
}
