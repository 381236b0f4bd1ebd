//! Scenarios to explore: a small tree, the transactions on it, and the number of times the driver may be
//! lost.

use std::fmt;

/// A directory; 0 is the root.
pub type Directory = u8;
/// A transaction's id: its place in the order in which transactions are begun.
pub type Transaction = usize;
/// An index in [`Scenario::edges`].
pub type EdgeId = u8;
/// An index in [`Scenario::deaths`].
pub type DeathId = u8;

pub const ROOT: Directory = 0;
pub const DIRECTORIES_MAX: usize = 6;
pub const TRANSACTIONS_MAX: usize = 4;
pub const EDGES_MAX: usize = 12;
pub const DEATHS_MAX: usize = 6;

/// A name in a directory. It may be in use or free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EdgeName {
    pub parent: Directory,
    pub name: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Op {
    Move {
        target: Directory,
        old: EdgeId,
        new: EdgeId,
        /// The dead entry for the empty directory that the move replaces, if any.
        over: Option<DeathId>,
    },
    Rmdir {
        target: Directory,
        edge: EdgeId,
        /// The dead entry that this removal creates.
        death: DeathId,
    },
    /// Each directory takes the other's place. `edge` is the name that is locked.
    Exchange {
        one: Directory,
        edge: EdgeId,
        other: Directory,
        other_edge: EdgeId,
    },
    /// Undeletes a directory into its original parent or into another directory.
    Undelete {
        target: Directory,
        death: DeathId,
        new: EdgeId,
    },
    Purge {
        target: Directory,
        death: DeathId,
    },
}

/// A directory that its shard may remove on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Removal {
    pub target: Directory,
    pub edge: EdgeId,
    /// The dead entry that this removal creates.
    pub death: DeathId,
}

#[derive(Debug, Clone, Default)]
pub struct Scenario {
    /// The parent of each directory. The root is its own parent.
    pub parents: Vec<Directory>,
    pub edges: Vec<EdgeName>,
    /// The directory that each edge initially points to.
    pub living: Vec<Option<Directory>>,
    /// The existing and possible dead entries, each with the directory it pointed to. There is one for each
    /// initially dead directory, and one for every rmdir and removal.
    pub deaths: Vec<(EdgeId, Directory)>,
    /// The directories that start out removed. Each is owned by its dead entry.
    pub removed: Vec<Directory>,
    /// The transactions, in the order they are begun.
    pub ops: Vec<Op>,
    /// The removals that shards may perform on their own. Each happens at most once, at any time.
    pub removals: Vec<Removal>,
    /// The maximum number of times the driver may be lost.
    pub crashes: u8,
    /// Whether a lost driver may keep running alongside its successor, unaware that it was replaced.
    pub lingering: bool,
}

impl Scenario {
    /// Creates a scenario from a tree. `parents[n]` is the parent of directory `n + 1`, whose name in that
    /// parent is `n + 1`.
    pub fn new(parents: &[Directory], crashes: u8) -> Scenario {
        assert!(parents.len() < DIRECTORIES_MAX);
        let mut scenario = Scenario { parents: vec![ROOT], crashes, ..Scenario::default() };
        for (directory, &parent) in (1u8..).zip(parents) {
            scenario.parents.push(parent);
            scenario.edges.push(EdgeName { parent, name: directory });
            scenario.living.push(Some(directory));
        }
        scenario
    }

    #[must_use]
    pub fn lingering(self) -> Scenario {
        Scenario { lingering: true, ..self }
    }

    /// Adds a move of `target` from `old`/`old_name` to `new`/`new_name`.
    #[must_use]
    pub fn rename(
        mut self,
        target: Directory,
        (old, old_name): (Directory, u8),
        (new, new_name): (Directory, u8),
    ) -> Scenario {
        assert!(old != new && target != new && target != ROOT);
        let old = self.edge(old, old_name);
        let new = self.edge(new, new_name);
        self.push(Op::Move { target, old, new, over: None })
    }

    /// Adds a move of `target` that replaces `replaced`. The move expects both at their initial locations.
    #[must_use]
    pub fn moved_over(mut self, target: Directory, replaced: Directory) -> Scenario {
        let [old, new] = [target, replaced].map(|one| self.edge(self.parents[usize::from(one)], one));
        let over = Some(self.death(new, replaced));
        self.push(Op::Move { target, old, new, over })
    }

    /// Returns all scenarios in which a move replaces another directory, before and after every other
    /// transaction, on every tree. In scenarios that undelete or purge the replaced directory, shards may
    /// remove both directories.
    pub fn every_replacement(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for tree in trees(directories) {
            let empty = Scenario::new(&tree, crashes);
            for first in empty.clone().each_replacement() {
                scenarios.extend(first.clone().each_op(true));
                scenarios.extend(first.clone().each_replacement());
                let ((edge, replaced), target) = (first.deaths[0], first.targets(0)[0]);
                scenarios.extend(first.may_go_from(edge, replaced).may_go_from(edge, target).each_end_of(0));
            }
            scenarios.extend(empty.each_op(true).into_iter().flat_map(Scenario::each_replacement));
        }
        scenarios
    }

    fn each_replacement(self) -> Vec<Scenario> {
        let directories = self.parents.len() as Directory;
        let all = (1..directories).flat_map(|one| (1..directories).map(move |other| (one, other)));
        let possible = all.filter(|&(one, other)| one != other && one != self.parents[usize::from(other)]);
        possible.map(|(one, other)| self.clone().moved_over(one, other)).collect()
    }

    /// Adds a move that keeps the directory's name.
    #[must_use]
    pub fn moved(self, target: Directory, old: Directory, new: Directory) -> Scenario {
        self.rename(target, (old, target), (new, target))
    }

    #[must_use]
    pub fn rmdir(mut self, target: Directory, parent: Directory) -> Scenario {
        let edge = self.edge(parent, target);
        let death = self.death(edge, target);
        self.push(Op::Rmdir { target, edge, death })
    }

    /// Allows a shard to remove `target` from `parent` on its own.
    #[must_use]
    pub fn may_go(mut self, target: Directory, parent: Directory) -> Scenario {
        let edge = self.edge(parent, target);
        self.may_go_from(edge, target)
    }

    fn may_go_from(mut self, edge: EdgeId, target: Directory) -> Scenario {
        let death = self.death(edge, target);
        self.removals.push(Removal { target, edge, death });
        self
    }

    /// Marks a directory as removed from the start.
    #[must_use]
    pub fn dead(mut self, target: Directory) -> Scenario {
        let edge = self.edge(self.parents[usize::from(target)], target);
        self.living[usize::from(edge)] = None;
        self.removed.push(target);
        self.death(edge, target);
        self
    }

    /// Adds an undelete of the directory of `death` into `new`, using the directory's number as its name.
    #[must_use]
    pub fn undelete(mut self, death: DeathId, new: Directory) -> Scenario {
        let (_, target) = self.deaths[usize::from(death)];
        assert!(target != new);
        let new = self.edge(new, target);
        self.push(Op::Undelete { target, death, new })
    }

    #[must_use]
    pub fn purge(self, death: DeathId) -> Scenario {
        let (_, target) = self.deaths[usize::from(death)];
        self.push(Op::Purge { target, death })
    }

    /// Returns all scenarios that undelete or purge a directory that is initially dead or is removed by an
    /// rmdir. On every tree, these run before and after every other transaction and each other.
    pub fn every_undelete_and_purge(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for tree in trees(directories) {
            let is_leaf = |directory: &Directory| !tree.contains(directory);
            for target in (1..=directories).filter(is_leaf) {
                let dead = Scenario::new(&tree, crashes).dead(target);
                for first in dead.clone().each_end_of(0) {
                    scenarios.extend(first.clone().each_op(true));
                    scenarios.extend(first.each_end_of(0));
                }
                for first in dead.each_op(true) {
                    scenarios.extend(first.each_end_of(0));
                }
                let removed = Scenario::new(&tree, crashes).rmdir(target, tree[usize::from(target) - 1]);
                scenarios.extend(removed.each_end_of(0));
            }
        }
        scenarios
    }

    /// Returns all scenarios with two transactions and concurrent removals by shards, on every tree. The
    /// shards may remove any directory from its initial location, or from where the first transaction moves
    /// it. The second transaction may undelete or purge a removed directory.
    pub fn every_removal(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for tree in trees(directories) {
            let empty = Scenario::new(&tree, crashes);
            let at = |directory: Directory| tree[usize::from(directory) - 1];
            let leaving =
                (1..=directories).fold(empty, |scenario, target| scenario.may_go(target, at(target)));
            for first in leaving.clone().each_op(true).into_iter().chain(leaving.each_exchange()) {
                let places = first.new_places(0);
                let first =
                    places.into_iter().fold(first, |first, (target, edge)| first.may_go_from(edge, target));
                scenarios.extend(first.clone().each_op(true));
                for death in 0..directories {
                    scenarios.extend(first.clone().each_end_of(death));
                }
            }
        }
        scenarios
    }

    /// Returns one copy of this scenario for each directory that `death` can be undeleted into, and one with
    /// a purge.
    fn each_end_of(self, death: DeathId) -> Vec<Scenario> {
        let (_, target) = self.deaths[usize::from(death)];
        let places = (0..self.parents.len() as Directory).filter(|&new| new != target);
        places.map(|new| self.clone().undelete(death, new)).chain([self.clone().purge(death)]).collect()
    }

    /// Adds an exchange of `one` in `parent` with `other` in `other_parent`. Each directory's number is its
    /// name.
    #[must_use]
    pub fn exchange(
        mut self,
        (one, parent): (Directory, Directory),
        (other, other_parent): (Directory, Directory),
    ) -> Scenario {
        assert!(one != other && parent != other_parent && one != other_parent && other != parent);
        let edge = self.edge(parent, one);
        let other_edge = self.edge(other_parent, other);
        self.push(Op::Exchange { one, edge, other, other_edge })
    }

    /// Returns all scenarios that exchange two directories at their initial locations, before and after every
    /// other transaction, on every tree.
    pub fn every_exchange(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for tree in trees(directories) {
            let empty = Scenario::new(&tree, crashes);
            for first in empty.clone().each_exchange() {
                scenarios.extend(first.clone().each_op(true));
                scenarios.extend(first.each_exchange());
            }
            for first in empty.each_op(true) {
                scenarios.extend(first.each_exchange());
            }
        }
        scenarios
    }

    /// Returns one copy of this scenario for each exchange that can be added.
    fn each_exchange(self) -> Vec<Scenario> {
        let directories = self.parents.len() as Directory;
        let all = (1..directories).flat_map(|one| (1..directories).map(move |other| (one, other)));
        let at = |directory: Directory| self.parents[usize::from(directory)];
        let may_be = |&(one, other): &(Directory, Directory)| {
            one != other && at(one) != at(other) && one != at(other) && other != at(one)
        };
        let with = |(one, other)| self.clone().exchange((one, at(one)), (other, at(other)));
        all.filter(may_be).map(with).collect()
    }

    /// Returns all scenarios with two transactions on a tree with `directories` directories besides the root.
    /// Each transaction moves or removes a directory from its initial location. The second may also name a
    /// location where the directory is not, or not yet.
    pub fn every_pair(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        for tree in trees(directories) {
            let empty = Scenario::new(&tree, crashes);
            for one in empty.clone().each_op(true) {
                scenarios.extend(one.each_op(false));
            }
        }
        scenarios
    }

    /// Returns all scenarios with three moves, each from the directory's initial location.
    pub fn every_three_moves(directories: u8, crashes: u8) -> Vec<Scenario> {
        let mut scenarios: Vec<Scenario> =
            trees(directories).iter().map(|tree| Scenario::new(tree, crashes)).collect();
        for _ in 0..3 {
            let more = |scenario: Scenario| scenario.each_op(true);
            scenarios = scenarios.into_iter().flat_map(more).collect();
            scenarios.retain(|scenario| matches!(scenario.ops.last(), Some(Op::Move { .. })));
        }
        scenarios
    }

    /// Returns one copy of this scenario for each transaction that can be added.
    fn each_op(self, from_where_it_is: bool) -> Vec<Scenario> {
        let mut scenarios = Vec::new();
        let directories = self.parents.len() as Directory;
        for target in 1..directories {
            let at = self.parents[usize::from(target)];
            for old in (0..directories).filter(|&old| old != target && (old == at || !from_where_it_is)) {
                scenarios.push(self.clone().rmdir(target, old));
                for new in (0..directories).filter(|&new| new != target && new != old) {
                    scenarios.push(self.clone().moved(target, old, new));
                }
            }
        }
        scenarios
    }

    fn push(mut self, op: Op) -> Scenario {
        self.ops.push(op);
        assert!(self.ops.len() <= TRANSACTIONS_MAX);
        self
    }

    fn edge(&mut self, parent: Directory, name: u8) -> EdgeId {
        let wanted = EdgeName { parent, name };
        let known = self.edges.iter().position(|&edge| edge == wanted);
        let at = known.unwrap_or_else(|| {
            self.edges.push(wanted);
            self.living.push(None);
            self.edges.len() - 1
        });
        assert!(at < EDGES_MAX);
        at as EdgeId
    }

    fn death(&mut self, edge: EdgeId, target: Directory) -> DeathId {
        self.deaths.push((edge, target));
        assert!(self.deaths.len() <= DEATHS_MAX);
        (self.deaths.len() - 1) as DeathId
    }

    pub fn parent(&self, edge: EdgeId) -> Directory {
        self.edges[usize::from(edge)].parent
    }

    /// Returns the moved directories with their new names, in the order in which the ancestors of those names
    /// are read.
    fn new_places(&self, transaction: Transaction) -> Vec<(Directory, EdgeId)> {
        match self.ops[transaction] {
            Op::Move { target, new, .. } => vec![(target, new)],
            Op::Rmdir { .. } | Op::Undelete { .. } | Op::Purge { .. } => Vec::new(),
            Op::Exchange { one, edge, other, other_edge } => vec![(one, other_edge), (other, edge)],
        }
    }

    /// Returns the new parents of the moved directories, in the order in which their ancestors are read.
    pub fn new_parents(&self, transaction: Transaction) -> Vec<Directory> {
        self.new_places(transaction).into_iter().map(|(_, edge)| self.parent(edge)).collect()
    }

    /// Returns the directories that the transaction moves, removes, undeletes or purges.
    pub fn targets(&self, transaction: Transaction) -> Vec<Directory> {
        match self.ops[transaction] {
            Op::Move { target, .. }
            | Op::Rmdir { target, .. }
            | Op::Undelete { target, .. }
            | Op::Purge { target, .. } => vec![target],
            Op::Exchange { one, other, .. } => vec![one, other],
        }
    }

    /// Returns the directory that a move replaces, if any.
    pub fn replaced(&self, transaction: Transaction) -> Option<Directory> {
        let Op::Move { over: Some(death), .. } = self.ops[transaction] else { return None };
        Some(self.deaths[usize::from(death)].1)
    }

    /// Returns whether the base locks of the two transactions conflict. `undelete_shares` enables
    /// [`UndeleteShares`](crate::Weakness::UndeleteShares).
    pub fn conflict(&self, a: Transaction, b: Transaction, undelete_shares: bool) -> bool {
        let theirs = self.locks(b, undelete_shares);
        let mut ours = self.locks(a, undelete_shares).into_iter();
        ours.any(|(resource, exclusive)| theirs.iter().any(|&(r, e)| r == resource && (e || exclusive)))
    }

    /// Returns the transaction's base locks. `true` means exclusive.
    fn locks(&self, transaction: Transaction, undelete_shares: bool) -> Vec<(Resource, bool)> {
        let died_at = |death: DeathId| self.deaths[usize::from(death)].0;
        let (edges, is_exclusive): (&[EdgeId], _) = match self.ops[transaction] {
            Op::Move { old, new, .. } => (&[old, new], false),
            Op::Exchange { edge, other_edge, .. } => (&[edge, other_edge], false),
            Op::Undelete { death, new, .. } => (&[died_at(death), new], !undelete_shares),
            Op::Purge { death, .. } => (&[died_at(death)], true),
            Op::Rmdir { edge, .. } => (&[edge], true),
        };
        let of_edge = |&edge| [(Resource::Edge(edge), true), (Resource::Directory(self.parent(edge)), false)];
        let of_target = |target| (Resource::Directory(target), is_exclusive);
        let replaced = self.replaced(transaction).map(|replaced| (Resource::Directory(replaced), true));
        edges
            .iter()
            .flat_map(of_edge)
            .chain(self.targets(transaction).into_iter().map(of_target))
            .chain(replaced)
            .collect()
    }
}

/// Returns all trees, each as a list of parents. A parent always has a lower number than its children.
fn trees(directories: u8) -> Vec<Vec<Directory>> {
    let mut trees = vec![Vec::new()];
    for directory in 1..=directories {
        let with = |tree: &Vec<Directory>, parent| tree.iter().copied().chain([parent]).collect();
        trees = trees.iter().flat_map(|tree| (0..directory).map(move |parent| with(tree, parent))).collect();
    }
    trees
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    Edge(EdgeId),
    Directory(Directory),
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "parents {:?}", &self.parents[1..])?;
        if !self.removed.is_empty() {
            write!(f, ", {:?} removed", self.removed)?;
        }
        if !self.removals.is_empty() {
            let targets: Vec<Directory> = self.removals.iter().map(|removal| removal.target).collect();
            write!(f, ", {targets:?} may go")?;
        }
        for (transaction, op) in self.ops.iter().enumerate() {
            let name = |edge: EdgeId| {
                let EdgeName { parent, name } = self.edges[usize::from(edge)];
                format!("{parent}/{name}")
            };
            match *op {
                Op::Move { target, old, new, over } => {
                    let to = if over.is_some() { "over" } else { "to" };
                    write!(f, "; {transaction}: move {target} {} {to} {}", name(old), name(new))?;
                }
                Op::Rmdir { edge, .. } => write!(f, "; {transaction}: rmdir {}", name(edge))?,
                Op::Exchange { edge, other_edge, .. } => {
                    write!(f, "; {transaction}: exchange {} and {}", name(edge), name(other_edge))?;
                }
                Op::Undelete { death, new, .. } => {
                    let (old, _) = self.deaths[usize::from(death)];
                    write!(f, "; {transaction}: undelete {} as {}", name(old), name(new))?;
                }
                Op::Purge { death, .. } => {
                    let (edge, _) = self.deaths[usize::from(death)];
                    write!(f, "; {transaction}: purge {}", name(edge))?;
                }
            }
        }
        write!(f, "; {} crashes", self.crashes)?;
        if self.lingering { write!(f, ", the driver may go on") } else { Ok(()) }
    }
}
