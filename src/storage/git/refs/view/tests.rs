//! Compares views and selections with a full read of the same repository.

use super::*;
use trued_model::push::{CommandRules, RefListing, decide, first_branch_head};

const KEY: ChecksumKey = ChecksumKey { id: 1, secret: [7; 32] };
const FORMAT: ObjectFormat = ObjectFormat::Sha1;
const SORTED: &str = "# pack-refs with: peeled fully-peeled sorted \n";

/// Parses one digit of an object ID, or `-` for none.
fn value(digit: &str) -> Option<RefTarget> {
    (digit != "-").then(|| RefTarget::Object(digit.repeat(40)))
}

/// Parses comma-separated commands of the form `<name below refs/> <old> <new>`.
fn commands(text: &str) -> Vec<RefCommand> {
    let command = |text: &str| {
        let words: Vec<_> = text.split(' ').collect();
        let name = RefName(format!("refs/{}", words[0]).into_bytes());
        RefCommand { name, old: value(words[1]), new: value(words[2]) }
    };
    text.split(", ").map(command).collect()
}

/// Returns sorted `packed-refs` entries of varying length, some of them with a peeled line.
fn packed_entries(pulls: usize) -> Vec<String> {
    let fixed = "heads/a heads/a-b heads/d/x heads/d/y heads/main pull-x pull0 tags/v1";
    let mut names: Vec<_> = fixed.split(' ').map(str::to_owned).collect();
    names.extend((0..pulls).map(|number| format!("pull/{number}/head")));
    names.sort();
    let entry = |(index, name): (usize, &String)| {
        let peeled = if index % 3 == 1 { format!("^{}\n", "f".repeat(40)) } else { String::new() };
        format!("{} refs/{name}\n{peeled}", "1".repeat(40))
    };
    names.iter().enumerate().map(entry).collect()
}

struct Repository(tempfile::TempDir);

impl Repository {
    /// Creates a repository with loose and symbolic refs, and with `packed` unless it is `None`.
    fn new(packed: Option<&str>) -> Self {
        let repository = Self(tempfile::tempdir().unwrap());
        if let Some(packed) = packed {
            repository.write("packed-refs", packed);
        }
        repository.write("HEAD", "ref: refs/heads/main");
        for name in ["refs/heads/main", "refs/heads/e/x", "refs/pull/5/merge"] {
            repository.write(name, &"2".repeat(40));
        }
        for (name, to) in [("link", "link2"), ("link2", "a"), ("dangling", "d"), ("loop", "loop")] {
            repository.write(&format!("refs/heads/{name}"), &format!("ref: refs/heads/{to}"));
        }
        repository
    }

    fn sorted(pulls: usize) -> Self {
        Self::new(Some(&[SORTED, &packed_entries(pulls).concat()].concat()))
    }

    /// Returns a repository for each form of `packed-refs`.
    fn variants(pulls: usize) -> [Self; 4] {
        let reversed: String = packed_entries(pulls).into_iter().rev().collect();
        [Self::sorted(pulls), Self::new(Some(&reversed)), Self::new(Some("")), Self::new(None)]
    }

    /// Replaces a file by renaming, as git does.
    fn write(&self, name: &str, content: &str) {
        let temporary = self.0.path().join("new");
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&temporary, content).unwrap();
        fs::rename(temporary, path).unwrap();
    }

    fn remove(&self, name: &str) {
        fs::remove_file(self.0.path().join(name)).unwrap();
    }

    fn view(&self) -> Arc<RefView> {
        RefView::read(self.0.path(), FORMAT, &KEY).unwrap()
    }

    fn snapshot(&self) -> RefSnapshot {
        RefSnapshot::read(self.0.path(), FORMAT).unwrap()
    }

    fn assert_matches(&self, view: &RefView) {
        let all = self.snapshot();
        assert_eq!(view.checksum(), all.checksum(&KEY, FORMAT));
        assert_eq!(select(view, &RefSelection::visible(HiddenRefs::default())), all);
    }
}

fn select(view: &RefView, selection: &RefSelection) -> RefSnapshot {
    view.select(selection).unwrap().unwrap()
}

fn listing(refs: RefSnapshot) -> RefListing {
    let entries = refs.list.into_iter().map(|(name, target)| (RefName(name), target));
    RefListing { head: refs.head, refs: entries.collect() }
}

#[test]
fn binary_search_finds_every_packed_ref_and_no_other() {
    let repository = Repository::sorted(250);
    let mut packed = PackedRefs::open(repository.0.path(), FORMAT).unwrap();
    let all = packed.read_all().unwrap();
    packed.prepare_lookups(1).unwrap();
    for (index, (name, target)) in all.iter().enumerate() {
        assert_eq!(packed.get(name).unwrap().as_ref(), Some(target));
        let gap = [name.as_slice(), b"!"].concat();
        let next = packed.starting_at(&gap).unwrap().next().transpose().unwrap();
        assert_eq!(next.as_ref(), all.get(index + 1));
    }
    for name in ["", "refs/heads/d", "refs/pull/17", "refs/zz"] {
        assert_eq!(packed.get(name.as_bytes()).unwrap(), None, "{name}");
    }
}

#[test]
fn visible_selection_equals_the_filtered_listing() {
    for repository in Repository::variants(3 * MAX_HIDDEN_RUN) {
        let view = repository.view();
        let all = repository.snapshot();
        assert_eq!(view.checksum(), all.checksum(&KEY, FORMAT));
        for patterns in [
            "",
            "refs/pull",
            "refs/pull !refs/pull/700 !refs/pull/5/merge",
            "!refs/pull/700 refs/pull/",
            "refs !refs/heads !refs/tags",
        ] {
            let hidden = HiddenRefs::parse(patterns);
            let mut expected = all.clone();
            expected.list.retain(|(name, _)| !hidden.hides(name));
            assert_eq!(select(&view, &RefSelection::visible(hidden)), expected, "{patterns}");
        }
    }
}

#[test]
fn decisions_on_a_selection_equal_those_on_all_refs() {
    let no_branches = Repository::new(None);
    fs::remove_dir_all(no_branches.0.path().join("refs/heads")).unwrap();
    for repository in Repository::variants(300).into_iter().chain([no_branches]) {
        let view = repository.view();
        let all = listing(repository.snapshot());
        for push in [
            "heads/main 2 3, heads/a 1 3, heads/new - 3",
            "heads/main 1 3, heads/a - 3",
            "heads/main 2 -",
            "heads/a/b/c - 3",
            "heads/a 1 -, heads/a/b - 3",
            "heads/d - 3, heads/e - 3",
            "heads/d/x 1 -, heads/d - 3",
            "heads/d/x 1 -, heads/d/y 1 -, heads/d - 3",
            "heads/e/x 2 -, heads/e - 3",
            "pull/5/merge 2 -, pull/5 - 3",
            "heads/link 1 3",
            "heads/link 1 3, heads/a 1 4",
            "heads/dangling - 3, heads/loop - 3",
        ] {
            let commands = commands(push);
            let selected = listing(select(&view, &RefSelection::for_commands(&commands)));
            assert!(selected.refs.len() < 10, "{push}: {selected:?}");
            for atomic in [false, true] {
                let outcome = |refs: &RefListing| {
                    let rules = CommandRules { atomic, by_server: false, format: FORMAT };
                    let decided = decide(&commands, refs, rules);
                    (first_branch_head(refs, &decided.commands), decided)
                };
                assert_eq!(outcome(&selected), outcome(&all), "{push}");
            }
        }
    }
}

#[test]
fn refreshing_follows_changes_to_loose_refs() {
    for repository in Repository::variants(100) {
        let view = repository.view();
        let before = repository.snapshot();
        assert!(Arc::ptr_eq(&view, &view.refresh(&KEY).unwrap()));
        // Conflicting names are a directory, or have a file as their parent.
        let conflicts = commands("heads/e - 3, heads/main/x - 3");
        assert!(Arc::ptr_eq(&view, &view.refresh_refs(&conflicts, &KEY).unwrap()));

        repository.write("HEAD", "ref: refs/heads/a");
        repository.write("refs/heads/a", &"3".repeat(40));
        repository.remove("refs/heads/main");
        repository.remove("refs/heads/e/x");
        assert_eq!(select(&view, &RefSelection::visible(HiddenRefs::default())), before);
        let changed = commands("heads/a 1 3, heads/main 2 -, heads/e/x 2 -");
        repository.assert_matches(&view.refresh_refs(&changed, &KEY).unwrap());

        let expected = repository.view().checksum();
        repository.write("refs/heads/outside", &"4".repeat(40));
        assert_eq!(view.refresh_refs(&changed, &KEY).unwrap().checksum(), expected);
        repository.assert_matches(&view.refresh(&KEY).unwrap());
    }
}

#[test]
fn replacing_packed_refs_invalidates_the_view() {
    for repository in Repository::variants(0) {
        let view = repository.view();
        repository.write("packed-refs", &format!("{SORTED}{} refs/tags/v2\n", "5".repeat(40)));
        assert_eq!(view.select(&RefSelection::any()).unwrap(), None);
        repository.assert_matches(&view.refresh(&KEY).unwrap());
        repository.assert_matches(&view.refresh_refs(&[], &KEY).unwrap());
    }
}

#[test]
fn unrelated_packed_refs_are_not_read() {
    let repository = Repository::sorted(2_000);
    let view = repository.view();
    let update = commands("heads/a 1 3, tags/v2 - 3");
    let selections = [
        RefSelection::for_commands(&update),
        RefSelection::visible(HiddenRefs::parse("refs/pull")),
        RefSelection::any(),
    ];
    let expected = selections.each_ref().map(|selection| select(&view, selection));

    // Searches for the first and last names do not probe between a quarter and half of the file.
    let mut entries = packed_entries(2_000);
    entries[750] = "corrupt\n".to_owned();
    repository.write("packed-refs", &[SORTED, &entries.concat()].concat());
    let packed = PackedRefs::open(repository.0.path(), FORMAT).unwrap().stamp;
    let view = Arc::new(RefView { packed, ..RefView::clone(&view) });

    assert!(view.select(&RefSelection::visible(HiddenRefs::default())).is_err());
    assert_eq!(selections.each_ref().map(|selection| select(&view, selection)), expected);
    repository.write("refs/heads/a", &"3".repeat(40));
    let refreshed = view.refresh_refs(&update, &KEY).unwrap().checksum();
    assert_eq!(Some(refreshed), checksum_after(&KEY, &view.checksum(), &update[..1]));
    assert_eq!(view.refresh(&KEY).unwrap().checksum(), refreshed);
}
