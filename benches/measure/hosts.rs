//! Placement of the two ends: on loopback, or in two network namespaces that act as hosts.

use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Set in the processes that run in a namespace: the address of this end.
const OWN_ADDRESS: &str = "MEASURE_ADDRESS";

/// Set in the near namespace: the command that enters the far one.
const FAR_COMMAND: &str = "MEASURE_FAR";

/// Reserved for documentation (RFC 5737).
pub(crate) const NEAR: &str = "192.0.2.1";
pub(crate) const FAR: &str = "192.0.2.2";

/// Shell command that creates the far namespace.
pub(crate) const ADD_FAR: &str = "mount -t tmpfs none /run && ip netns add far";

/// Returns the address of this end.
pub fn own_address() -> IpAddr {
    std::env::var(OWN_ADDRESS).map_or_else(|_| Ipv4Addr::LOCALHOST.into(), |address| address.parse().unwrap())
}

/// Returns the address of the far end.
pub fn far_address() -> IpAddr {
    if own_address().is_loopback() { own_address() } else { FAR.parse().unwrap() }
}

/// Runs this program again in a namespace that has a virtual Ethernet link to a second one, unless it is in one.
/// Both disappear with the program.
pub fn enter(mtu: u16) -> std::io::Result<()> {
    if !own_address().is_loopback() {
        return Ok(());
    }
    let setup = format!(
        "{ADD_FAR} &&
        ip link add name eth0 mtu {mtu} type veth peer name eth0 mtu {mtu} netns far &&
        ip address add {NEAR}/24 dev eth0 && ip link set eth0 up && ip link set lo up &&
        ip -n far address add {FAR}/24 dev eth0 && ip -n far link set eth0 up && ip -n far link set lo up &&
        exec \"$@\""
    );
    let mut command = near_command("sh");
    command.args(["-c", &setup, "sh"]);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.exec())
}

/// Like [`enter`], but all processes share one namespace, whose only device is a loopback with this MTU.
pub fn enter_loopback(mtu: u16) -> std::io::Result<()> {
    if std::env::var_os(OWN_ADDRESS).is_some() {
        return Ok(());
    }
    let mut command = near_command("sh");
    command.env(OWN_ADDRESS, Ipv4Addr::LOCALHOST.to_string()).env_remove(FAR_COMMAND);
    command.args(["-c", &format!("ip link set lo mtu {mtu} up && exec \"$@\""), "sh"]);
    command.arg(std::env::current_exe()?).args(std::env::args_os().skip(1));
    Err(command.exec())
}

/// Returns the command that runs a program as the near end, in new namespaces without devices.
pub fn near_command(program: impl AsRef<OsStr>) -> Command {
    let mut unshare = Command::new("unshare");
    // In a namespace of users, root could not count system calls.
    if !succeeds(Command::new("unshare").args(["--net", "--mount", "true"])) {
        unshare.args(["--user", "--map-root-user"]);
    }
    unshare.args(["--net", "--mount"]).arg(program);
    unshare.env(OWN_ADDRESS, NEAR).env(FAR_COMMAND, "nsenter --net=/run/netns/far");
    unshare
}

/// Runs a command without showing its output.
pub(crate) fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

/// Returns the command that runs a program at the far end.
pub fn far_command(program: &Path) -> Command {
    let Ok(enter) = std::env::var(FAR_COMMAND) else { return Command::new(program) };
    let mut command = Command::new("env");
    command.args(enter.split(' ')).arg(program).env(OWN_ADDRESS, FAR);
    command
}
