//! Generates a history with what makes the selection of objects hard.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use trued_model::fleet::ObjectFormat;
use trued_model::rng::Rng;

use super::text;
use crate::testing::fileserver::Origin;

const BRANCHES: [&str; 6] = [
    "refs/heads/main",
    "refs/heads/main",
    "refs/heads/one",
    "refs/heads/two",
    "refs/pull/1/head",
    "refs/pull/2/head",
];
/// `a` and `a.x` are files or directories by turns, which git sorts differently.
const PATHS: [&str; 9] = ["a", "a/f", "a.x", "a.x/g", "b", "d/e/f", "d/e/g", "d/h", "z"];

type Files = BTreeMap<&'static str, String>;

pub(super) struct History {
    pub(super) origin: Origin,
    rng: Rng,
    /// Every commit, including those that were overwritten.
    pub(super) commits: Vec<(String, Files)>,
    tips: BTreeMap<&'static str, usize>,
    tags: Vec<String>,
}

impl History {
    pub(super) fn new(seed: u64, format: ObjectFormat) -> Self {
        let origin = Origin::empty(format);
        Self {
            origin,
            rng: Rng::new(seed),
            commits: Vec::new(),
            tips: BTreeMap::new(),
            tags: Vec::new(),
        }
    }

    pub(super) fn below(&self, end: usize) -> usize {
        usize::try_from(self.rng.next() % end as u64).unwrap()
    }

    pub(super) fn one_in(&self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    fn noise(&self, lines: usize) -> String {
        (0..lines).fold(String::new(), |text, _| text + &format!("{:032x}\n", self.rng.next()))
    }

    /// Adds commits and perhaps a tag. A `large` commit makes the repository worth a shared base.
    pub(super) fn grow(&mut self, count: usize, large: bool) {
        let first = self.commits.len();
        let mut script = String::new();
        for number in first..first + count {
            let branch = if number == 0 { BRANCHES[0] } else { *self.pick(&BRANCHES) };
            let mut parents = Vec::new();
            if number > 0 && !self.one_in(25) {
                let tip = self.tips.get(branch).copied().filter(|_| !self.one_in(8));
                parents.push(tip.unwrap_or_else(|| self.below(number)));
                parents.extend(
                    self.one_in(4).then(|| self.below(number)).filter(|other| *other != parents[0]),
                );
            }
            let mut files =
                parents.first().map(|parent| self.commits[*parent].1.clone()).unwrap_or_default();
            for _ in 0..self.below(4) {
                self.change(&mut files);
            }
            // Most dates rise, but some repeat and some are wrong.
            let date =
                1_000_000 + if self.one_in(10) { self.below(number + 1) } else { number / 2 * 2 };
            let mark = number + 1;
            let header = format!("committer a <a@example.org> {date} +0000\ndata <<.\n{number}\n.");
            writeln!(script, "reset {branch}\ncommit {branch}\nmark :{mark}\n{header}").unwrap();
            for (parent, word) in parents.iter().zip(["from", "merge"]) {
                writeln!(script, "{word} {}", self.commits[*parent].0).unwrap();
            }
            script.push_str("deleteall\n");
            let bulk = (large && number == 0).then(|| ("bulk", self.noise(130_000)));
            for (path, content) in
                files.iter().chain(bulk.as_ref().map(|(path, text)| (path, text)))
            {
                writeln!(script, "M 100644 inline {path}\ndata {}\n{content}", content.len())
                    .unwrap();
            }
            if self.one_in(10) {
                writeln!(script, "M 160000 {} module", "1".repeat(self.origin.format.hex_len()))
                    .unwrap();
            }
            writeln!(script, "\nget-mark :{mark}").unwrap();
            self.commits.push((format!(":{mark}"), files));
            self.tips.insert(branch, number);
        }
        let ids =
            text(&self.origin.path, &["fast-import", "--quiet", "--force"], script.as_bytes());
        for (commit, id) in self.commits[first..].iter_mut().zip(ids.lines()) {
            commit.0 = id.to_owned();
        }
        if self.one_in(2) {
            self.tag();
        }
    }

    fn change(&self, files: &mut Files) {
        let path = *self.pick(&PATHS);
        let old = (!self.commits.is_empty()).then(|| &self.pick(&self.commits).1);
        let content = match (self.below(10), old, files.get(path)) {
            (0, Some(old), _) => return files.clone_from(old),
            (1, ..) => files.remove(self.pick(&PATHS)),
            (2, Some(old), _) => old.get(self.pick(&PATHS)).cloned(),
            (3, ..) | (_, _, None) => Some(self.noise(self.below(120))),
            (_, _, Some(content)) => {
                let mut content = content.clone();
                for _ in 0..=self.below(3) {
                    let start = self.below(content.len() + 1);
                    let end = content.len().min(start + self.below(40));
                    content.replace_range(start..end, &self.noise(self.below(3)));
                }
                Some(content)
            }
        };
        let is_below = |path: &str, directory: &str| path.starts_with(&format!("{directory}/"));
        files.retain(|other, _| *other != path && !is_below(other, path) && !is_below(path, other));
        files.extend(content.map(|content| (path, content)));
    }

    fn tag(&mut self) {
        let commit = &self.pick(&self.commits).0;
        let target = match self.below(8) {
            0 => format!("{commit}^{{tree}}"),
            1 => self.origin.blob(&self.noise(3)),
            2 if !self.tags.is_empty() => self.pick(&self.tags).clone(),
            _ => commit.clone(),
        };
        let name = format!("t{}", self.commits.len());
        let message: &[&str] = if self.one_in(4) { &[] } else { &["-m", "tag"] };
        self.origin.git(&[&["tag"], message, &[&name, &target]].concat(), b"");
        self.tags.push(name);
    }
}
