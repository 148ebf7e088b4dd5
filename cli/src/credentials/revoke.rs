//! The command that changes and prints a list of revocations.

use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{ArgGroup, Args};
use distribute::__companion::parse_time;
use distribute::NodeName;
use distribute::guest::{GuestCredential, Revocations};
use serde_json::json;

use super::failed;
use super::names::{self, TypedName, short, shown};
use crate::output::{FAILED, Failure, Output, USAGE, time, warn};

#[derive(Args)]
#[command(group = ArgGroup::new("entries").multiple(true))]
pub(crate) struct Revoke {
    /// The guests, such as `till-1@oslo`. There are no wildcards. An escape such as `/U+00E4/` stands for one character.
    #[arg(value_name = "GUEST", value_parser = TypedName::parse, group = "entries")]
    guests: Vec<TypedName>,
    /// The file that the gates read.
    #[arg(long, value_name = "FILE")]
    list: PathBuf,
    /// Creates the file if it does not exist.
    #[arg(long)]
    create: bool,
    /// Revokes this credential, its renewals and the earlier ones of its name, but no later one from `guest new`.
    #[arg(long, value_name = "FILE", group = "entries")]
    credential: Vec<PathBuf>,
    /// Revokes only the credentials that were issued until this time, such as `2026-01-02T03:04:05.678Z`.
    #[arg(long, value_name = "TIME", value_parser = time_of_issue, requires = "entries", conflicts_with = "credential")]
    issued_until: Option<SystemTime>,
    /// Also replaces entries with a later time, such as those from a clock that was ahead.
    #[arg(long, requires = "entries")]
    replace: bool,
    /// Removes the entries of the guests, which makes their revoked credentials valid again.
    #[arg(long, requires = "entries", conflicts_with_all = ["create", "credential", "issued_until", "replace"])]
    remove: bool,
}

/// A name, and the time of issue until which it is revoked.
type Entry = (NodeName, SystemTime);

/// Includes the rest of a whole millisecond, because `guest show` omits the microseconds of a credential.
fn time_of_issue(text: &str) -> Result<SystemTime, &'static str> {
    let time = parse_time(text.trim()).ok_or("expected a time such as `2026-01-02T03:04:05Z`")?;
    let micros = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().subsec_micros();
    Ok(if micros.is_multiple_of(1000) { time + Duration::from_micros(999) } else { time })
}

impl Revoke {
    pub(super) fn run(&self, output: &Output) -> Result<(), Failure> {
        let path = &self.list;
        // A new list at a mistyped path would revoke nothing.
        if !self.create && !path.exists() {
            return Err(Failure::Failed(
                USAGE,
                format!("{} does not exist; --create starts a new list", path.display()),
            ));
        }
        let is_change = !self.guests.is_empty() || !self.credential.is_empty() || !path.exists();
        let _lock = is_change.then(|| lock(path)).transpose()?;
        let list = if path.exists() { Revocations::load(path).map_err(failed)? } else { Revocations::default() };
        if self.remove {
            self.remove_entries(&list, output)
        } else if is_change {
            self.add_entries(list, output)
        } else {
            list.iter().try_for_each(|(name, until)| print_entry(name, until, output))
        }
    }

    fn add_entries(&self, mut list: Revocations, output: &Output) -> Result<(), Failure> {
        let entries = self.entries(&list)?;
        if self.replace {
            for (name, _) in &entries {
                list.remove(name);
            }
        }
        for (name, until) in &entries {
            list.revoke(name, *until);
        }
        list.save(&self.list).map_err(failed)?;
        let mut latest = HashMap::new();
        for (name, until) in &entries {
            latest.entry(short(name)).and_modify(|time: &mut SystemTime| *time = *until.max(time)).or_insert(*until);
        }
        for (name, until) in list.iter() {
            let Some(&requested) = latest.get(short(name)) else { continue };
            if until > requested {
                warn(format_args!("warning: {} keeps its later entry; --replace lowers it", shown(name)));
            }
            print_entry(name, until, output)?;
        }
        Ok(())
    }

    /// Returns the requested entries, and warns about doubtful ones.
    fn entries(&self, list: &Revocations) -> Result<Vec<Entry>, Failure> {
        let until = self.issued_until.unwrap_or_else(SystemTime::now);
        let mut entries = Vec::new();
        let mut by_outline = HashMap::<_, Vec<_>>::new();
        list.iter().for_each(|(name, _)| by_outline.entry(names::outline(name)).or_default().push(name));
        for TypedName { literal, trimmed } in &self.guests {
            warn_of_doubts(literal, by_outline.get(&names::outline(literal)).map_or(&[], Vec::as_slice));
            entries.push((literal.clone(), until));
            if literal != trimmed {
                let [literal, other] = [literal, trimmed].map(shown);
                warn(format_args!(
                    "warning: {literal} may mean {other}, which gets an entry too; --remove undoes that"
                ));
                entries.push((trimmed.clone(), until));
            }
        }
        for file in &self.credential {
            // An exposed credential is a reason to revoke it.
            let credential = GuestCredential::load_shared(file).map_err(failed)?;
            entries.push((credential.name().clone(), credential.issued()));
        }
        Ok(entries)
    }

    fn remove_entries(&self, old: &Revocations, output: &Output) -> Result<(), Failure> {
        let listed: HashMap<_, _> = old.iter().map(|(name, _)| (short(name), name)).collect();
        let find = |guest| listed.get(short(guest)).copied();
        let mut list = old.clone();
        let mut removed = Vec::new();
        for TypedName { literal, trimmed } in &self.guests {
            let Some(name) = find(literal).or_else(|| find(trimmed)) else {
                return Err(Failure::Failed(FAILED, format!("{} has no entry; the list is unchanged", shown(literal))));
            };
            if list.remove(name) {
                removed.push(name);
            }
        }
        list.save(&self.list).map_err(failed)?;
        for name in removed {
            let text = format!("the entry of {} is removed; its credentials are valid until they expire", shown(name));
            output.line(&json!({ "name": name, "issued_until": null }), |_| text)?;
        }
        Ok(())
    }
}

fn warn_of_doubts(guest: &NodeName, with_same_outline: &[&NodeName]) {
    let similar = || {
        let other = with_same_outline.iter().find(|other| short(other) != short(guest))?;
        Some(format!("the list has the similar name {}", shown(other)))
    };
    if let Some(doubt) = names::doubt(guest).map(str::to_owned).or_else(similar) {
        let advice = "compare it with `distribute guests`, or use --credential";
        warn(format_args!("warning: {} may match no guest: {doubt}; {advice}", shown(guest)));
    }
}

fn print_entry(guest: &NodeName, until: SystemTime, output: &Output) -> Result<(), Failure> {
    let name = shown(guest);
    if until > SystemTime::now() {
        let advice = "correct it with --replace or --remove";
        warn(format_args!("warning: the entry of {name} is in the future, and also revokes new credentials; {advice}"));
    }
    let text = format!("{name} is revoked, if it was issued until {}", time(until));
    output.line(&json!({ "name": guest, "issued_until": time(until) }), |_| text)
}

/// Keeps two processes from losing each other's entries. The list itself cannot be locked, because it is replaced.
fn lock(list: &Path) -> Result<File, Failure> {
    let mut path = list.canonicalize().unwrap_or_else(|_| list.into()).into_os_string();
    path.push(".lock");
    // Another user may have created it.
    let opened = File::create(&path).or_else(|error| File::open(&path).map_err(|_| error));
    let locked = opened.and_then(|file| file.lock().map(|()| file));
    locked.map_err(|error| Failure::Failed(FAILED, format!("cannot lock {}: {error}", path.display())))
}
