//! A replica with an awkward history, on which the tests compare queries with stock git.

mod bounds;
mod damage;
mod patches;
mod squashes;
mod stock;
mod unusable;

use std::path::PathBuf;

use futures::TryStreamExt as _;
use tempfile::TempDir;
use trued_model::client::Client;
use trued_model::wire::content::{
    GitBytes, HistoryFilter, Identity, MAX_ANSWER_BYTES, MergeMethod, NewCommit,
};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::memory::MemoryBudget;
use trued_testkit::git::{git, git_with_input};

use super::*;
use crate::disk::layout::RootLayout;
use crate::testing::credentials;

/// Input of `git fast-import`. `GITLINK` stands for the ID of a commit in another repository.
const HISTORY: &str = r#"commit refs/heads/main
mark :1
author Ann <ann@example.org> 1000 -0130
committer Bob <bob@example.org> 1000 +0200
data <<END
root
END
M 644 inline .gitmodules
data <<END
[submodule "library"]
  path = dir/module
  url = ../library.git
END
M 160000 GITLINK dir/module
M 644 inline dir/README
data 0
M 644 inline dir/readme.md
data 3
hi
M 644 inline dir/deep/old
data 18
1
2
3
4
5
6
7
8
9
M 644 inline "\377\n"
data 2
a
M 644 inline -n
data 2
b
M 644 inline :(glob)*
data 2
c
M 644 inline *
data 2
d
M 644 inline binary
data 2
NUL
M 644 inline changes-type
data 2
e

commit refs/heads/main
mark :2
committer Bob <bob@example.org> 2000 +0000
data <<END
second

diff --git a/x b/x
END
D dir/deep/old
M 644 inline dir/new
data 21
1
2
3
4
5
6
7
8
9
10
M 120000 inline changes-type
data 2
-nM 755 inline -n
data 2
b
M 644 inline *
data <<END
diff --git a/y b/y
@@ -1 +1 @@
END
M 644 inline binary
data 3
xNUL
D "\377\n"

commit refs/heads/side
mark :3
committer Cy <cy@example.org> 3000 +0000
data 5
side
from :1
M 644 inline :(glob)*
data 5
side

commit refs/heads/merged
committer Cy <cy@example.org> 4000 +0000
data 6
merge
from :2
merge :3
M 644 inline :(glob)*
data 5
side

commit refs/heads/conflict
committer Cy <cy@example.org> 5000 +0000
data 9
conflict
from :1
M 644 inline *
data 6
other

commit refs/hidden/unrelated
committer Cy <cy@example.org> 6000 +0000
data 7
secret

tag v1
from :2
tagger Cy <cy@example.org> 7000 +0000
data 3
v1
"#;

const ALL: Page = Page { skip: 0, limit: MAX_PAGE_SIZE };
const FORMATS: [ObjectFormat; 2] = [ObjectFormat::Sha1, ObjectFormat::Sha256];

struct Replica {
    _root: TempDir,
    path: PathBuf,
    format: ObjectFormat,
    store: ReplicaStore,
    memory: MemoryBudget,
}

impl Replica {
    async fn wait_for_empty_staging(&self) {
        let staging = self.store.layout.staging();
        let removed = async {
            while std::fs::read_dir(&staging).unwrap().count() > 0 {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(trued_testkit::secs(30), removed).await.expect("staging is not empty");
    }

    fn new(format: ObjectFormat) -> Self {
        let root = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(root.path());
        std::fs::create_dir(layout.staging()).unwrap();
        let program = Git::find(root.path()).unwrap();
        let store =
            ReplicaStore::new(layout, program, &credentials("fleet", "alpha"), None).unwrap();
        let hash = if format == ObjectFormat::Sha1 { "sha1" } else { "sha256" };
        git(root.path(), &["init", "--quiet", "--bare", "--object-format", hash, "a:b.git"]);

        let path = root.path().join("a:b.git");
        let replica = Self { _root: root, path, format, store, memory: MemoryBudget::new(1 << 30) };
        let history =
            HISTORY.replace("GITLINK", &"1".repeat(format.hex_len())).replace("NUL", "\0");
        replica.feed(&["fast-import", "--quiet"], history.as_bytes());
        replica.text(&["replace", "side", "conflict"]);
        replica
    }

    /// Runs stock git.
    fn run(&self, arguments: &[&str], input: &[u8]) -> Vec<u8> {
        let options = ["--no-replace-objects", "--literal-pathspecs", "-c", "core.fsync=none"];
        git_with_input(&self.path, &[&options[..], arguments].concat(), input)
    }

    fn feed(&self, arguments: &[&str], input: &[u8]) -> String {
        String::from_utf8_lossy(&self.run(arguments, input)).trim_end().to_owned()
    }

    fn text(&self, arguments: &[&str]) -> String {
        self.feed(arguments, b"")
    }

    fn id(&self, revision: &str) -> String {
        self.text(&["rev-parse", revision])
    }

    fn name(&self, revision: &str) -> Resolved {
        plain(Start::Ref(self.id(revision)))
    }

    fn write(&self, kind: &str, content: &[u8]) -> String {
        self.feed(&["hash-object", "-w", "--literally", "--stdin", "-t", kind], content)
    }

    /// Writes a root commit whose tree has these lines of `git ls-tree`.
    fn commit(&self, entries: &str) -> String {
        let tree = self.feed(&["mktree", "--missing"], entries.as_bytes());
        self.text(&["commit-tree", "-m", "message", &tree])
    }

    fn path_query(&self, revision: &str, path: &[u8]) -> ObjectQuery<Resolved> {
        let commit = self.name(revision);
        let path = GitBytes(path.to_vec());
        ObjectQuery::Path { commit, path, max_size: ByteSize::mib(1), page: ALL }
    }

    fn history_query(&self, revision: &str, filter: HistoryFilter) -> ObjectQuery<Resolved> {
        ObjectQuery::History { commit: self.name(revision), filter, page: ALL }
    }

    fn merge_query(&self, base: &str, head: &str) -> ObjectQuery<Resolved> {
        self.merge_query_with(MergeMethod::Merge, base, head)
    }

    fn merge_query_with(
        &self,
        method: MergeMethod,
        base: &str,
        head: &str,
    ) -> ObjectQuery<Resolved> {
        let author = Identity {
            name: "Di".to_owned(),
            email: "di@example.org".to_owned(),
            time: Timestamp::from_secs(9_000),
            offset_minutes: 0,
        };
        let commit = NewCommit { committer: author.clone(), author, message: "join".to_owned() };
        let resolution = trued_model::wire::content::Resolution::default();
        ObjectQuery::Merge {
            base: self.name(base),
            head: self.name(head),
            method,
            resolution,
            commit,
        }
    }

    async fn start(&self, query: ObjectQuery<Resolved>) -> Result<Answered, QueryError> {
        let hidden_refs = HiddenRefs::parse("refs/hidden");
        let account = self.memory.account(&Client::default());
        let context = QueryContext {
            git: &self.store.client_git,
            repository: &self.path,
            format: self.format,
            hidden_refs: &hidden_refs,
            store: &self.store,
            account: &account,
            object_directory: None,
        };
        answer(context, &query).await
    }

    async fn try_read(
        &self,
        query: ObjectQuery<Resolved>,
    ) -> Result<(Answer, Vec<u8>), QueryError> {
        let answered = self.start(query).await?;
        assert!(budget::json_len(&answered.answer) < MAX_ANSWER_BYTES);
        let blocks: Vec<Bytes> = answered.data.try_collect().await?;
        Ok((answered.answer, blocks.concat()))
    }

    /// Reads as if the pack checker were busy.
    async fn read_with_git(&self, query: ObjectQuery<Resolved>) -> (Answer, Vec<u8>) {
        let checker = &self.store.pack_checker;
        let _permits: Vec<_> = std::iter::from_fn(|| checker.try_admit_read()).collect();
        self.read(query).await
    }

    async fn read(&self, query: ObjectQuery<Resolved>) -> (Answer, Vec<u8>) {
        self.try_read(query).await.unwrap()
    }

    async fn ask(&self, query: ObjectQuery<Resolved>) -> Answer {
        self.read(query).await.0
    }
}

const fn plain(start: Start) -> Resolved {
    Resolved { start, steps: Vec::new() }
}
