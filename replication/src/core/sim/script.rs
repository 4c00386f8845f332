//! Runs the scripts in `core/scenarios`, and compares what happens with the output in them. Their README lists the commands.

mod narrator;

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use self::narrator::Narrator;
use super::world::{Disk, Record, SimNode, World, ms};
use crate::configuration::NEWEST_FORMAT;
use crate::core::{Claim, ConfigurationChange, CoreOptions, Event, ForcedPromotion, Promise};
use crate::policy::{MaxLag, Policy};
use crate::rule::{DiskId, Mode, NodeId, Part};

/// Separates the commands of a block from their output.
const OUTPUT: &str = "---\n";

struct Script {
    w: World,
    narrator: Narrator,
    saved_log: Vec<Record>,
}

/// Returns the index of a node such as `n2`.
fn index(name: &str) -> usize {
    name.strip_prefix('n').and_then(|id| id.parse::<usize>().ok()).expect("a node, such as n1") - 1
}

fn id(name: &str) -> NodeId {
    NodeId(index(name) as u64 + 1)
}

fn time(text: &str) -> Duration {
    let number = text.trim_end_matches(['m', 's']).parse().expect("a time, such as 50ms or 2s");
    if text.ends_with("ms") { ms(number) } else { Duration::from_secs(number) }
}

/// The first digit of a disk's number counts the disks of its node, and the second one is the node.
fn empty_disk(number: u64) -> Disk {
    Disk { promise: Promise { disk: DiskId(number), ..Promise::default() }, ..Disk::default() }
}

impl Script {
    /// Prepares the next node. `what` is its part, and perhaps a zone: `voter@east`.
    fn add_node(&mut self, what: &str, mode: Option<Mode>, founders: u64) {
        let (part, zone) = what.split_once('@').unwrap_or((what, ""));
        let parts = [Part::Voter, Part::Witness, Part::Learner, Part::Spare];
        let n = self.w.nodes.len() as u64 + 1;
        let start = CoreOptions {
            node: NodeId(n),
            addr: format!("n{n}"),
            client_addr: String::new(),
            zone: zone.to_owned(),
            contacts: (1..=founders).map(|n| (NodeId(n), format!("n{n}"))).collect(),
            part: parts.into_iter().find(|known| known.as_str() == part).expect("a part"),
            join: n > founders,
            rejoin: false,
            degrade_after: Duration::ZERO,
            mode,
            min_in_sync: 1,
            policy: Policy::default(),
            seed: n,
        };
        let disk = empty_disk(10 + n);
        let clock = (Duration::ZERO, 1.0);
        self.w.nodes.push(SimNode { start, disk, clock, reads: NEWEST_FORMAT, life: 0, process: None });
    }

    /// Lets time pass. The ledger of the simulation checks every step.
    fn wait(&mut self, time: Duration) {
        self.narrator.look(&self.w);
        let narrator = RefCell::new(&mut self.narrator);
        let look = |w: &World| {
            narrator.borrow_mut().look(w);
            false
        };
        self.w.run(time, look).unwrap();
    }

    fn execute(&mut self, words: &[&str]) {
        let w = &mut self.w;
        let all = 0..w.nodes.len();
        match *words {
            ["nodes", mode, ref parts @ ..] => {
                parts.iter().for_each(|part| self.add_node(part, Some(mode.parse().unwrap()), parts.len() as u64));
            }
            ["cluster", ref rest @ ..] => {
                self.execute(&[&["nodes"], rest].concat());
                (0..self.w.nodes.len()).for_each(|i| self.w.start(i));
                self.execute(&["skip", "3s"]);
                self.narrator.begin(self.w.now);
            }
            ["join", part] => {
                let founders = w.nodes[0].start.contacts.len() as u64;
                self.add_node(part, None, founders);
                self.w.start(all.end);
            }
            ["wait", how_long] => self.wait(time(how_long)),
            ["skip", how_long] => {
                self.narrator.is_silent = true;
                self.wait(time(how_long));
                self.narrator.is_silent = false;
            }
            ["show"] => self.narrator.show(w),
            ["write", node] => w.write(index(node)),
            ["read", node] => w.read(index(node)),
            ["start", ref nodes @ ..] => nodes.iter().for_each(|node| w.start(index(node))),
            ["crash", ref nodes @ ..] => nodes.iter().for_each(|node| w.crash(index(node))),
            ["isolate", node] => w.network.cuts.extend(all.flat_map(|i| [(i, index(node)), (index(node), i)])),
            ["heal"] => w.network.cuts.clear(),
            ["stall", node, how_long] => w.nodes[index(node)].disk.stuck_until = w.now + time(how_long),
            ["wipe", node] => {
                let disk = &mut w.nodes[index(node)].disk;
                *disk = empty_disk(disk.promise.disk.0 + 10);
            }
            ["save-log", node] => self.saved_log = w.nodes[index(node)].disk.records().to_vec(),
            ["set-back", node] => {
                let disk = &mut w.nodes[index(node)].disk;
                let len = self.saved_log.len();
                disk.log = Some(self.saved_log.clone());
                disk.synced = len;
                disk.commit = len;
            }
            ["tell", node, ref what @ ..] => {
                let event = event(what);
                if matches!(&event, Event::Force(force) if force.accept_loss) {
                    w.ledger.give_up_after(w.nodes[index(node)].disk.records().len());
                }
                w.event(index(node), event);
            }
            _ => panic!("unknown command {words:?}"),
        }
        self.narrator.look(&self.w);
    }
}

/// Returns what an operator, or the server around the core, tells a node.
fn event(words: &[&str]) -> Event {
    match *words {
        ["mode", mode] => Event::Change(ConfigurationChange::Mode { mode: mode.parse().unwrap(), min_in_sync: 1 }),
        ["max-lag", bound, "loss", "auto"] => {
            Event::Change(ConfigurationChange::Bounded { max_lag: MaxLag::Time(time(bound)), accepts_loss: true })
        }
        ["remove", node] => Event::Change(ConfigurationChange::Remove(id(node))),
        ["prefer-zone", zone] => Event::Change(ConfigurationChange::PreferZones(vec![zone.to_owned()])),
        ["switchover", to] => Event::HandOver { to: Some(id(to)), patience: Duration::ZERO },
        ["promote"] => Event::Force(ForcedPromotion::default()),
        ["promote", "accept-loss"] => {
            Event::Force(ForcedPromotion { accept_loss: true, destroyed: Vec::new(), decides: false })
        }
        ["promote", "accept-loss", "destroyed", ref nodes @ ..] => Event::Force(ForcedPromotion {
            accept_loss: true,
            destroyed: nodes.iter().map(|node| id(node)).collect(),
            decides: false,
        }),
        ["archive-has-more"] => Event::Claim(Claim::Behind("the archive has records that this log lacks".into())),
        _ => panic!("unknown request {words:?}"),
    }
}

/// Returns the script with the output that its commands have now.
fn play(text: &str) -> String {
    let mut script = Script { w: World::without_chance(), narrator: Narrator::default(), saved_log: Vec::new() };
    let mut blocks = Vec::new();
    for block in text.split("\n\n") {
        let block = format!("{}\n", block.trim());
        let Some((commands, _)) = block.split_once(OUTPUT) else {
            assert!(block.lines().all(|line| line.starts_with('#')), "commands without output: {block}");
            blocks.push(block.trim_end().to_owned());
            continue;
        };
        script.narrator.begin(script.w.now);
        for line in commands.lines().filter(|line| !line.starts_with('#')) {
            script.execute(&line.split_whitespace().collect::<Vec<_>>());
        }
        blocks.push(format!("{commands}{OUTPUT}{}", script.narrator.text()));
    }
    blocks.join("\n\n") + "\n"
}

#[test]
#[expect(clippy::disallowed_methods, reason = "reads the scripts from the source tree")]
fn every_script_has_the_output_that_it_shows() {
    let dir = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("src/core/scenarios");
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let scripts: Vec<_> = files.filter(|path| path.extension().is_some_and(|ending| ending == "txt")).collect();
    assert!(!scripts.is_empty());
    for path in scripts {
        println!("{}", path.display());
        let expected = std::fs::read_to_string(&path).unwrap();
        let found = play(&expected);
        if std::env::var_os("MAINSTAY_REWRITE").is_some() {
            std::fs::write(&path, found).unwrap();
            continue;
        }
        for (n, (found, expected)) in found.split('\n').zip(expected.split('\n')).enumerate() {
            assert_eq!(found, expected, "line {}; MAINSTAY_REWRITE=1 writes the new output into the scripts", n + 1);
        }
        assert_eq!(found, expected);
    }
}
