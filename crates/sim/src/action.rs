//! What can befall a cluster, each as a word and numbers.

use std::fmt;

/// What befalls the cluster. Machines are numbered from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// The agent is killed; what it wrote is there.
    Crash(usize),
    /// The power fails: what was not synced may be gone, pods are.
    Power(usize),
    /// The same in the middle of the disk's work: after so many more changes.
    Fuse(usize, u64),
    /// The agent is stopped in good order.
    Stop(usize),
    /// The agent is started, if it is not running.
    Start(usize),
    /// SIGSTOP.
    Pause(usize),
    /// SIGCONT.
    Resume(usize),
    /// Packets from one to the other are lost.
    Cut(usize, usize),
    /// No longer.
    Mend(usize, usize),
    /// Machines whose bit is set cannot talk to the others.
    Split(u64),
    /// All cuts end, the weather is fine.
    Heal,
    /// So many packets of a thousand are lost.
    Loss(u64),
    /// So many notifications of a thousand arrive twice.
    Twice(u64),
    /// Packets take up to so many milliseconds.
    Lag(u64),
    /// The wall clock is set forward or back by so many milliseconds.
    Jump(usize, i64),
    /// Every access to the disk takes up to so many milliseconds.
    Slow(usize, u64),
    /// The disk is full.
    Full(usize),
    /// It has room again.
    Room(usize),
    /// The state directory is lost; the machine comes back as a new node.
    Wipe(usize),
    /// So many pods start.
    Add(usize, u64),
    /// So many pods end.
    Del(usize, u64),
    /// `agent rmpeer` on the first of the second, if it is not alive.
    Evict(usize, usize),
    /// The same with `--force`.
    Force(usize, usize),
    /// The machine has another address.
    Move(usize),
    /// Others see the machine at another address, and it does not know: a router translates.
    Nat(usize),
    /// `agent grow` on a machine.
    Grow(usize),
    /// The lease store is lost.
    Forget(usize),
    /// The power fails with the next vote the machine gives.
    Ballot(usize),
    /// The power fails soon after the machine has asked to hand over a part of its blocks.
    Donor(usize),
    /// So many answers of a thousand are lost with their connection.
    Mute(u64),
    /// A majority of the voters is lost for good; `agent recover` on a survivor.
    Recover(usize),
    /// A majority of the voters loses its machines, and their Nodes are deleted so many milliseconds
    /// later; nobody helps the survivors, of which this is one.
    Scale(usize, u64),
    /// The disk of the first is copied as it runs, and the second starts from it.
    Copy(usize, usize),
    /// The state directory is lost, and the machine comes back with another `IPALLOC_RANGE`.
    Range(usize),
    /// The machine's Node is deleted.
    Delete(usize),
    /// It is there again.
    Create(usize),
    /// The API server answers (1), or not (0).
    Api(u64),
    /// Chance begins anew from this number. Runs that differ from here on have one beginning.
    Chance(u64),
}

/// Name, and how many numbers follow.
pub(crate) const WORDS: &[(&str, usize)] = &[
    ("crash", 1),
    ("power", 1),
    ("fuse", 2),
    ("stop", 1),
    ("start", 1),
    ("pause", 1),
    ("resume", 1),
    ("cut", 2),
    ("mend", 2),
    ("split", 1),
    ("heal", 0),
    ("loss", 1),
    ("twice", 1),
    ("lag", 1),
    ("jump", 2),
    ("slow", 2),
    ("full", 1),
    ("room", 1),
    ("wipe", 1),
    ("add", 2),
    ("del", 2),
    ("evict", 2),
    ("force", 2),
    ("move", 1),
    ("nat", 1),
    ("grow", 1),
    ("forget", 1),
    ("ballot", 1),
    ("donor", 1),
    ("mute", 1),
    ("recover", 1),
    ("scale", 2),
    ("copy", 2),
    ("range", 1),
    ("delete", 1),
    ("create", 1),
    ("api", 1),
    ("chance", 1),
];

impl Action {
    pub(crate) fn parts(self) -> (&'static str, Vec<i64>) {
        let n = |n: usize| n as i64;
        match self {
            Self::Crash(a) => ("crash", vec![n(a)]),
            Self::Power(a) => ("power", vec![n(a)]),
            Self::Fuse(a, k) => ("fuse", vec![n(a), k as i64]),
            Self::Stop(a) => ("stop", vec![n(a)]),
            Self::Start(a) => ("start", vec![n(a)]),
            Self::Pause(a) => ("pause", vec![n(a)]),
            Self::Resume(a) => ("resume", vec![n(a)]),
            Self::Cut(a, b) => ("cut", vec![n(a), n(b)]),
            Self::Mend(a, b) => ("mend", vec![n(a), n(b)]),
            Self::Split(mask) => ("split", vec![mask as i64]),
            Self::Heal => ("heal", vec![]),
            Self::Loss(k) => ("loss", vec![k as i64]),
            Self::Twice(k) => ("twice", vec![k as i64]),
            Self::Lag(k) => ("lag", vec![k as i64]),
            Self::Jump(a, by) => ("jump", vec![n(a), by]),
            Self::Slow(a, k) => ("slow", vec![n(a), k as i64]),
            Self::Full(a) => ("full", vec![n(a)]),
            Self::Room(a) => ("room", vec![n(a)]),
            Self::Wipe(a) => ("wipe", vec![n(a)]),
            Self::Add(a, k) => ("add", vec![n(a), k as i64]),
            Self::Del(a, k) => ("del", vec![n(a), k as i64]),
            Self::Evict(a, b) => ("evict", vec![n(a), n(b)]),
            Self::Force(a, b) => ("force", vec![n(a), n(b)]),
            Self::Move(a) => ("move", vec![n(a)]),
            Self::Nat(a) => ("nat", vec![n(a)]),
            Self::Grow(a) => ("grow", vec![n(a)]),
            Self::Forget(a) => ("forget", vec![n(a)]),
            Self::Ballot(a) => ("ballot", vec![n(a)]),
            Self::Donor(a) => ("donor", vec![n(a)]),
            Self::Mute(k) => ("mute", vec![k as i64]),
            Self::Recover(a) => ("recover", vec![n(a)]),
            Self::Scale(a, k) => ("scale", vec![n(a), k as i64]),
            Self::Copy(a, b) => ("copy", vec![n(a), n(b)]),
            Self::Range(a) => ("range", vec![n(a)]),
            Self::Delete(a) => ("delete", vec![n(a)]),
            Self::Create(a) => ("create", vec![n(a)]),
            Self::Api(k) => ("api", vec![k as i64]),
            Self::Chance(k) => ("chance", vec![k as i64]),
        }
    }

    pub(crate) fn of(word: &str, numbers: &[i64]) -> Option<Self> {
        let n = |at: usize| usize::try_from(*numbers.get(at)?).ok();
        let k = |at: usize| u64::try_from(*numbers.get(at)?).ok();
        Some(match word {
            "crash" => Self::Crash(n(0)?),
            "power" => Self::Power(n(0)?),
            "fuse" => Self::Fuse(n(0)?, k(1)?),
            "stop" => Self::Stop(n(0)?),
            "start" => Self::Start(n(0)?),
            "pause" => Self::Pause(n(0)?),
            "resume" => Self::Resume(n(0)?),
            "cut" => Self::Cut(n(0)?, n(1)?),
            "mend" => Self::Mend(n(0)?, n(1)?),
            "split" => Self::Split(k(0)?),
            "heal" => Self::Heal,
            "loss" => Self::Loss(k(0)?),
            "twice" => Self::Twice(k(0)?),
            "lag" => Self::Lag(k(0)?),
            "jump" => Self::Jump(n(0)?, *numbers.get(1)?),
            "slow" => Self::Slow(n(0)?, k(1)?),
            "full" => Self::Full(n(0)?),
            "room" => Self::Room(n(0)?),
            "wipe" => Self::Wipe(n(0)?),
            "add" => Self::Add(n(0)?, k(1)?),
            "del" => Self::Del(n(0)?, k(1)?),
            "evict" => Self::Evict(n(0)?, n(1)?),
            "force" => Self::Force(n(0)?, n(1)?),
            "move" => Self::Move(n(0)?),
            "nat" => Self::Nat(n(0)?),
            "grow" => Self::Grow(n(0)?),
            "forget" => Self::Forget(n(0)?),
            "ballot" => Self::Ballot(n(0)?),
            "donor" => Self::Donor(n(0)?),
            "mute" => Self::Mute(k(0)?),
            "recover" => Self::Recover(n(0)?),
            "scale" => Self::Scale(n(0)?, k(1)?),
            "copy" => Self::Copy(n(0)?, n(1)?),
            "range" => Self::Range(n(0)?),
            "delete" => Self::Delete(n(0)?),
            "create" => Self::Create(n(0)?),
            "api" => Self::Api(k(0)?),
            "chance" => Self::Chance(k(0)?),
            _ => return None,
        })
    }

    /// True if somebody may not be heard after it.
    pub(crate) fn silences(self) -> bool {
        let harmless =
            ["start", "resume", "mend", "heal", "add", "del", "grow", "room", "create", "chance"];
        !harmless.contains(&self.word())
    }

    /// Its name, for counting.
    pub(crate) fn word(self) -> &'static str {
        self.parts().0
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (word, numbers) = self.parts();
        write!(f, "{word}")?;
        numbers.iter().try_for_each(|number| write!(f, " {number}"))
    }
}
