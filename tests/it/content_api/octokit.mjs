// Uses every route that Octokit has a method for, and the route that commits several files.

import assert from "node:assert/strict";
import { Octokit } from "@octokit/rest";

const octokit = new Octokit({ baseUrl: process.env.BASE_URL, auth: process.env.TOKEN });
const { repos, git } = octokit.rest;
const repository = { owner: "acme", repo: "js" };
const call = async (method, fields) => (await method({ ...repository, ...fields })).data;
const all = (method, fields) => octokit.paginate(method, { ...repository, per_page: 1, ...fields });
const fails = (status, method, fields) => assert.rejects(call(method, fields), { status });
const base64 = (text) => Buffer.from(text).toString("base64");
const text = (data, encoding) => Buffer.from(data, encoding).toString();
const pluck = (items, field) => items.map((item) => item[field]);
const raw = { mediaType: { format: "raw" } };

await repos.createInOrg({ org: "acme", name: "js", auto_init: true });
const listed = await octokit.paginate(repos.listForOrg, { org: "acme", per_page: 1 });
assert(pluck(listed, "full_name").includes("acme/js"));
assert.equal((await call(repos.get)).default_branch, "main");

// Refs.
const root = (await call(git.getRef, { ref: "heads/main" })).object.sha;
for (const ref of ["refs/heads/topic/a", "refs/tags/v1"]) {
  await call(git.createRef, { ref, sha: root });
}
assert.deepEqual(pluck(await all(repos.listBranches), "name"), ["main", "topic/a"]);
assert.deepEqual(pluck(await all(repos.listTags), "name"), ["v1"]);
assert.equal((await call(repos.getBranch, { branch: "topic/a" })).commit.sha, root);
const matching = await call(git.listMatchingRefs, { ref: "heads/topic" });
assert.deepEqual(pluck(matching, "ref"), ["refs/heads/topic/a"]);

// Files.
const edit = { branch: "topic/a", path: "docs/a b.txt", message: "edit" };
const put = repos.createOrUpdateFileContents;
const created = await call(put, { ...edit, content: base64("one\n") });
const updated = await call(put, { ...edit, content: base64("two\n"), sha: created.content.sha });
await fails(409, put, { ...edit, content: base64("stale\n"), sha: created.content.sha });
const file = { ref: "topic/a", path: edit.path };
const response = await repos.getContent({ ...repository, ...file });
assert.equal(text(response.data.content, "base64"), "two\n");
const headers = { "if-none-match": response.headers.etag };
await fails(304, repos.getContent, { ...file, headers });
assert.equal(await call(repos.getContent, { ...file, ...raw }), "two\n");
assert.deepEqual(pluck(await call(repos.getContent, { path: "" }), "name"), ["README.md"]);
const object = { ref: "topic/a", path: "docs", mediaType: { format: "object" } };
assert.deepEqual(pluck((await call(repos.getContent, object)).entries, "path"), [edit.path]);
const blob = { file_sha: updated.content.sha };
assert.equal(text((await call(git.getBlob, blob)).content, "base64"), "two\n");
assert.equal(await call(git.getBlob, { ...blob, ...raw }), "two\n");
await call(repos.deleteFile, { ...edit, sha: updated.content.sha });
await fails(404, repos.getContent, file);

const { data: several } = await octokit.request("POST /repos/{owner}/{repo}/commits", {
  ...repository,
  branch: "topic/a",
  message: "several",
  files: [{ path: "a/b/README.md", content: "nested\n" }, { path: "z", content: "z\n" }],
});
assert.equal((await call(repos.getReadme)).path, "README.md");
const nested = await call(repos.getReadmeInDirectory, { dir: "a/b", ref: "topic/a", ...raw });
assert.equal(nested, "nested\n");
const { tree } = await call(git.getTree, { tree_sha: several.tree.sha, recursive: "true" });
assert.deepEqual(pluck(tree, "path"), ["README.md", "a", "a/b", "a/b/README.md", "z"]);

// History.
assert.equal((await call(git.getCommit, { commit_sha: several.sha })).message, "several");
assert.equal((await all(repos.listCommits, { sha: "topic/a", path: "docs" })).length, 3);
const commit = await call(repos.getCommit, { ref: "topic/a" });
assert.deepEqual(pluck(commit.files, "filename"), ["a/b/README.md", "z"]);
const sha = await call(repos.getCommit, { ref: "topic/a", mediaType: { format: "sha" } });
assert.equal(sha, several.sha);
const diff = await call(repos.getCommit, { ref: "topic/a", mediaType: { format: "diff" } });
assert.match(diff, /^diff --git a\/a\/b\/README.md /);
assert.equal((await call(repos.compareCommits, { base: "main", head: "topic/a" })).ahead_by, 4);
const reverse = await call(repos.compareCommitsWithBasehead, { basehead: "topic/a...v1" });
assert.equal(reverse.status, "behind");
const magic = async (method, ref) => Buffer.from(await call(method, { ref })).toString("hex", 0, 2);
assert.equal(await magic(repos.downloadTarballArchive, "topic/a"), "1f8b");
assert.equal(await magic(repos.downloadZipballArchive, ""), "504b");

// Merges and ref updates.
const branches = { ...repository, base: "main", head: "topic/a" };
assert.deepEqual(pluck((await repos.merge(branches)).data.parents, "sha"), [root, several.sha]);
assert.equal((await repos.merge(branches)).status, 204);
const rewind = { ref: "heads/topic/a", sha: root };
await fails(422, git.updateRef, rewind);
assert.equal((await call(git.updateRef, { ...rewind, force: true })).object.sha, root);
await call(git.deleteRef, { ref: "heads/topic/a" });
await fails(404, git.getRef, { ref: "heads/topic/a" });

// Forks.
const fork = await call(repos.createFork, { organization: "acme", name: "js-fork" });
assert.deepEqual([fork.full_name, fork.fork], ["acme/js-fork", true]);
assert.equal((await call(repos.get, { repo: "js-fork" })).parent.full_name, "acme/js");
await call(repos.createFork, { organization: "acme", name: "js-main", default_branch_only: true });
assert.deepEqual(await all(repos.listTags, { repo: "js-main" }), []);
assert.deepEqual(pluck(await all(repos.listForks), "name").sort(), ["js-fork", "js-main"]);

await call(repos.delete);
await fails(404, repos.get);
assert.deepEqual(pluck(await all(repos.listTags, { repo: "js-fork" }), "name"), ["v1"]);
