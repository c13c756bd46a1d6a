//! Checks that sibling modules do not depend on each other in a cycle, at any depth.
//!
//! A module depends on a sibling if any path in it or below it leads into that sibling. Paths are
//! followed through imports and re-exports to the module that defines the item. A module and its
//! own children may use each other.

use crate::assert_none;
use crate::files::read;
use crate::tokens::{is_word_character, item_len, production_tokens};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const CRATES: [&str; 3] = ["src/operate/admin", "src/base/db", "src/storage/agent"];

/// The segments of a path. The name of a module starts below the crate root.
type Path = Vec<String>;

/// For each module, the siblings that it depends on, each with one example.
type Graph = BTreeMap<Path, BTreeMap<Path, String>>;

#[derive(Default)]
struct Module {
    /// What each name that a `use` declares stands for.
    imports: BTreeMap<String, Path>,
    /// Every path as it is written, in a `use` or elsewhere.
    paths: Vec<Path>,
}

impl Module {
    /// Records the use tree at the start of `tokens`, and returns the tokens after it.
    fn read_use<'a>(&mut self, prefix: &[String], mut tokens: &'a [&'a str]) -> &'a [&'a str] {
        let mut path = prefix.to_vec();
        loop {
            match tokens {
                ["{", ..] => {
                    while tokens[0] != "}" && tokens[1] != "}" {
                        tokens = self.read_use(&path, &tokens[1..]);
                    }
                    return &tokens.strip_prefix(&[","]).unwrap_or(tokens)[1..];
                }
                ["as", name, rest @ ..] => {
                    self.import((*name).to_owned(), path);
                    return rest;
                }
                [] | ["," | "}" | ";", ..] => {
                    self.import(path.last().unwrap().clone(), path);
                    return tokens;
                }
                ["::" | "self", ..] => {}
                [segment, ..] => path.push((*segment).to_owned()),
            }
            tokens = &tokens[1..];
        }
    }

    fn import(&mut self, name: String, path: Path) {
        // In `use anyhow::anyhow`, the first segment is a crate and not the import itself.
        if path[0] != name {
            self.imports.insert(name, path.clone());
        }
        self.paths.push(path);
    }

    /// Records the path at the start of `tokens`, and returns the tokens after it.
    fn read_path<'a>(&mut self, tokens: &'a [&'a str]) -> &'a [&'a str] {
        let mut path = vec![tokens[0].to_owned()];
        let mut rest = &tokens[1..];
        while let ["::", segment, after @ ..] = rest {
            path.push((*segment).to_owned());
            rest = after;
        }
        self.paths.push(path);
        rest
    }
}

/// The production modules of a crate.
struct ModuleTree(BTreeMap<Path, Module>);

impl ModuleTree {
    /// Follows the `mod` declarations from `lib.rs`. `source` returns the text of a file.
    fn load(source: &dyn Fn(&str) -> String) -> Self {
        let mut tree = Self(BTreeMap::new());
        tree.add(Path::new(), &production_tokens(&source("lib.rs")), source);
        tree
    }

    fn add<'a>(&mut self, name: Path, mut tokens: &'a [&'a str], source: &dyn Fn(&str) -> String) {
        let mut module = Module::default();
        loop {
            tokens = match tokens {
                [] => break,
                ["mod", child, ";", rest @ ..] => {
                    let child = child_of(&name, child);
                    let text = source(&format!("{}.rs", child.join("/")));
                    self.add(child, &production_tokens(&text), source);
                    rest
                }
                ["mod", child, rest @ ..] => {
                    let (body, rest) = rest.split_at(item_len(rest));
                    self.add(child_of(&name, child), body, source);
                    rest
                }
                ["use", rest @ ..] if rest[0] != "<" => module.read_use(&[], rest),
                [first, "::", next, ..] if first.starts_with(is_word_character) && *next != "<" => {
                    module.read_path(tokens)
                }
                [_, rest @ ..] => rest,
            };
        }
        self.0.insert(name, module);
    }

    /// Returns the module that defines what `path` means in `module`, or that imports it from
    /// another crate.
    fn resolve(&self, module: &[String], path: &[String]) -> Path {
        let [first, rest @ ..] = path else { return module.to_vec() };
        let child = child_of(module, first);
        match first.as_str() {
            "crate" => self.resolve(&[], rest),
            "super" => self.resolve(&module[..module.len() - 1], rest),
            "self" => self.resolve(module, rest),
            "*" => panic!("a glob import of crate::{} could hide a cycle", module.join("::")),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest),
            _ => match self.0[module].imports.get(first) {
                Some(imported) => self.resolve(module, &[imported.as_slice(), rest].concat()),
                None => module.to_vec(),
            },
        }
    }

    fn dependencies(&self) -> Graph {
        let mut graph = Graph::new();
        for (user, module) in &self.0 {
            for path in &module.paths {
                let used = self.resolve(user, path);
                if let Some(depth) = user.iter().zip(&used).position(|(a, b)| a != b) {
                    let example = format!("{} uses {}", user.join("::"), used.join("::"));
                    let siblings = graph.entry(user[..=depth].to_vec()).or_default();
                    siblings.insert(used[..=depth].to_vec(), example);
                }
            }
        }
        graph
    }
}

fn child_of(module: &[String], name: &str) -> Path {
    [module, &[name.to_owned()]].concat()
}

/// Describes the shortest cycle in which `start` is the first module by name.
fn cycle_from(graph: &Graph, start: &Path) -> Option<String> {
    let mut seen = BTreeSet::new();
    let mut pending = VecDeque::from([(start, Vec::new())]);
    while let Some((module, steps)) = pending.pop_front() {
        for (next, example) in graph.get(module).into_iter().flatten() {
            let mut steps = steps.clone();
            steps.push(example.as_str());
            if next == start {
                return Some(steps.join(", "));
            }
            if next > start && seen.insert(next) {
                pending.push_back((next, steps));
            }
        }
    }
    None
}

fn cycles(graph: &Graph) -> Vec<String> {
    graph.keys().filter_map(|start| cycle_from(graph, start)).collect()
}

#[test]
fn sibling_modules_form_no_cycle() {
    assert_none(CRATES.into_iter().flat_map(|directory| {
        let graph = ModuleTree::load(&|file| read(&format!("{directory}/{file}"))).dependencies();
        assert!(graph.len() > 20, "only {} modules of {directory} use a sibling", graph.len());
        cycles(&graph).into_iter().map(move |cycle| format!("{directory}: {cycle}"))
    }));
}

/// Returns the cycles of a crate in which `a` uses `b`, `b` uses `c`, and `c` has this text.
fn cycles_with(text: &str) -> Vec<String> {
    let files = BTreeMap::from([
        ("lib.rs", "mod a; mod b; mod c; pub use a::{A, A as Renamed}; struct Root;"),
        ("a.rs", "use crate::b::B;"),
        ("b.rs", "use crate::c::C;"),
        ("c.rs", text),
    ]);
    cycles(&ModuleTree::load(&|file| files[file].to_owned()).dependencies())
}

#[test]
fn a_cycle_is_found_however_it_is_written() {
    for text in [
        "use crate::a::A;",
        "use super::{Root, a::{self as other,},};",
        "use crate::A;",
        "use crate::Renamed;",
        "use crate as root; fn f() { root::a::g() }",
        "fn f<'x>(_: &'x str) -> impl Sized + use<> { g('\"', r\"\\\", super::a::g::<u8>()) }",
        "#[cfg(test)] mod tests; struct C { #[cfg(test)] x: u8, y: crate::A }",
    ] {
        assert_eq!(cycles_with(text), ["a uses b, b uses c, c uses a"], "{text}");
    }
}

#[test]
fn a_cycle_is_found_at_any_depth() {
    let through_child = "mod x { use super::super::b::B; }";
    assert_eq!(cycles_with(through_child), ["b uses c, c::x uses b"]);
    let behind_parent = "use x::X; mod x { use super::y::Y; } mod y { use super::X; }";
    assert_eq!(cycles_with(behind_parent), ["c::x uses c::y, c::y uses c::x"]);
}

#[test]
fn comments_strings_tests_and_parents_form_no_cycle() {
    for text in [
        "/// See [`crate::a`].\nstruct C;",
        r##"const C: [&str; 2] = ["\" crate::a", r#"" crate::a"#];"##,
        "#[cfg(test)] mod tests { fn f() {} use crate::a; }",
        "#[cfg(any(test, feature = \"test-util\"))] fn f() -> Result<u8, crate::A> {}",
        "use crate::Root; use other::a;",
    ] {
        assert_none(cycles_with(text));
    }
}
