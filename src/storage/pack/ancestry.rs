//! Decides whether commits are ancestors of others, in one walk for all pairs.
//!
//! Commit times only order the walk, so a wrong clock cannot change a result.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use foldhash::HashMap;
use gix_hash::ObjectId;
use gix_object::Kind;
use serde::{Deserialize, Serialize, Serializer};

use crate::object::{Commit, parse_id};
use crate::store::StoreReader;
use crate::{Declined, ObjectStore, require};

/// The bytes that all pairs together may decode: about 100,000 commits.
const BUDGET_BYTES: u64 = 128 << 20;
/// Commits that the first round reads. Each round reads twice as many, so that visiting all of them
/// after every round takes linear time.
const FIRST_ROUND: usize = 16;

/// The hexadecimal IDs between which a ref moves.
#[derive(Debug, Clone, Deserialize)]
pub struct CommitPair {
    pub old: String,
    pub new: String,
}

/// Writes a sequence, which the derived `Deserialize` also reads. Field names would count towards
/// the size limit of a message to the pack checker.
impl Serialize for CommitPair {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (&self.old, &self.new).serialize(serializer)
    }
}

/// Returns for each pair whether `old` is an ancestor of `new`, or `None` if git must decide.
pub fn are_ancestors(store: &ObjectStore, pairs: &[CommitPair]) -> Vec<Option<bool>> {
    // Most pushes have no pairs, and a reader allocates an inflater.
    if pairs.is_empty() {
        return Vec::new();
    }
    let mut graph = Graph {
        reader: StoreReader::with_budget(store, BUDGET_BYTES),
        nodes: Vec::new(),
        numbers: HashMap::default(),
    };
    let mut questions: Vec<_> = pairs.iter().map(|pair| graph.ask(pair).ok()).collect();
    let mut count = FIRST_ROUND;
    loop {
        let open = questions.iter_mut().flatten().filter(|question| question.answer.is_none());
        let needed = graph.decide(&mut open.collect::<Vec<_>>());
        if needed.is_empty() {
            return questions.into_iter().map(|question| question?.answer).collect();
        }
        graph.read_newest(needed, count);
        count *= 2;
    }
}

/// A pair of commits, by their numbers in the graph.
struct Question {
    old: usize,
    new: usize,
    answer: Option<bool>,
}

/// The part of the history that has been met.
struct Graph<'a> {
    reader: StoreReader<'a>,
    nodes: Vec<Node>,
    numbers: HashMap<ObjectId, usize>,
}

struct Node {
    id: ObjectId,
    /// The time of the commit through which it was met.
    child_time: u64,
    parents: Parents,
}

enum Parents {
    Unread,
    Unreadable,
    Read(Vec<usize>),
}

impl Node {
    fn known_parents(&self) -> &[usize] {
        if let Parents::Read(parents) = &self.parents { parents } else { &[] }
    }
}

impl Graph<'_> {
    fn ask(&mut self, pair: &CommitPair) -> Result<Question, Declined> {
        let mut add = |hex: &str| {
            let number = self.number(parse_id(hex.as_bytes(), self.reader.hash)?, 0);
            self.read(number).map(|()| number)
        };
        Ok(Question { old: add(&pair.old)?, new: add(&pair.new)?, answer: None })
    }

    fn number(&mut self, id: ObjectId, child_time: u64) -> usize {
        *self.numbers.entry(id).or_insert_with(|| {
            self.nodes.push(Node { id, child_time, parents: Parents::Unread });
            self.nodes.len() - 1
        })
    }

    fn read(&mut self, number: usize) -> Result<(), Declined> {
        let node = &mut self.nodes[number];
        if matches!(node.parents, Parents::Read(_)) {
            return Ok(());
        }
        node.parents = Parents::Unreadable;
        let object = self.reader.read(node.id)?;
        // Git would peel a tag.
        require(object.kind == Kind::Commit, "an ancestor or descendant that is not a commit")?;
        let commit = Commit::parse(&object.data, self.reader.hash)?;
        let time = commit.time();
        let parents = commit.parents.iter().map(|parent| self.number(*parent, time)).collect();
        self.nodes[number].parents = Parents::Read(parents);
        Ok(())
    }

    /// Reads up to `count` of the commits that `unread` lead to. Equal times go breadth first.
    fn read_newest(&mut self, unread: Vec<usize>, count: usize) {
        let rank = |nodes: &[Node], number: usize| (nodes[number].child_time, Reverse(number));
        let mut queue: BinaryHeap<_> =
            unread.into_iter().map(|number| rank(&self.nodes, number)).collect();
        for _ in 0..count {
            let Some((_, Reverse(number))) = queue.pop() else { return };
            let known = self.nodes.len();
            // Only the questions that depend on this commit remain open.
            let _ = self.read(number);
            queue.extend((known..self.nodes.len()).map(|parent| rank(&self.nodes, parent)));
        }
    }

    /// Returns all numbers, each before those of its parents.
    fn children_first(&self) -> Vec<usize> {
        let mut children = vec![0_usize; self.nodes.len()];
        for parent in self.nodes.iter().flat_map(Node::known_parents) {
            children[*parent] += 1;
        }
        let mut order: Vec<_> = (0..children.len()).filter(|node| children[*node] == 0).collect();
        let mut next = 0;
        while let Some(number) = order.get(next) {
            for parent in self.nodes[*number].known_parents() {
                children[*parent] -= 1;
                order.extend((children[*parent] == 0).then_some(*parent));
            }
            next += 1;
        }
        order
    }

    /// Answers what the graph shows. Returns the unread commits that the other questions reach.
    fn decide(&self, questions: &mut [&mut Question]) -> Vec<usize> {
        let order = self.children_first();
        let mut is_needed = vec![false; self.nodes.len()];
        for questions in questions.chunks_mut(u64::BITS as usize) {
            // One bit for each question whose new or old commit reaches a node.
            let mut from_new = vec![0_u64; self.nodes.len()];
            let mut from_old = from_new.clone();
            for (bit, question) in questions.iter().enumerate() {
                from_new[question.new] |= 1 << bit;
                from_old[question.old] |= 1 << bit;
            }
            // An ancestor of the old commit cannot lead to it.
            let mut open = 0;
            for &number in &order {
                let node = &self.nodes[number];
                for &parent in node.known_parents() {
                    from_new[parent] |= from_new[number];
                    from_old[parent] |= from_old[number];
                }
                if !matches!(node.parents, Parents::Read(_)) {
                    open |= from_new[number] & !from_old[number];
                }
            }
            for (bit, question) in questions.iter_mut().enumerate() {
                let is_ancestor = from_new[question.old] >> bit & 1 == 1;
                open &= !(u64::from(is_ancestor) << bit);
                question.answer = (open >> bit & 1 == 0).then_some(is_ancestor);
            }
            for (number, is_needed) in is_needed.iter_mut().enumerate() {
                *is_needed |= (from_new[number] | from_old[number]) & open != 0;
            }
        }
        let is_unread = |number: usize| matches!(self.nodes[number].parents, Parents::Unread);
        order.into_iter().filter(|number| is_needed[*number] && is_unread(*number)).collect()
    }
}
