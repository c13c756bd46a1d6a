//! Writes and removes the files of a scratch directory. Every function blocks.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use trued_model::fleet::ObjectFormat;

use super::{AttributeFiles, Contents, WORK_TREE, pack_view};
use crate::disk::pack_files::has_shared_pack;
use crate::replica::sanitize::config_text;

pub(super) fn create(staging: &Path) -> io::Result<PathBuf> {
    Ok(tempfile::Builder::new().prefix("query-").tempdir_in(staging)?.keep())
}

pub(super) fn fill(
    directory: &Path,
    contents: &Contents,
    objects: &Path,
    format: ObjectFormat,
) -> io::Result<()> {
    let objects = std::path::absolute(objects)?;
    match contents {
        Contents::WorkTree(files) => check_out(&directory.join(WORK_TREE), files),
        Contents::Workspace(files) => {
            check_out(&directory.join(WORK_TREE), files)?;
            add_alternate(directory, objects)
        }
        Contents::WithoutRefs => {
            fs::write(directory.join("HEAD"), "ref: refs/heads/main\n")?;
            fs::write(directory.join("config"), config_text(format))?;
            fs::create_dir(directory.join("refs"))?;
            // Unlike an alternate, a link lets git's memory limit grow with the pack indexes.
            std::os::unix::fs::symlink(objects, directory.join("objects"))
        }
    }
}

/// `work_tree` gets only directories and regular files, so no path leads out of it.
fn check_out(work_tree: &Path, files: &AttributeFiles) -> io::Result<()> {
    fs::create_dir(work_tree)?;
    for (path, content) in files {
        let file = work_tree.join(OsStr::from_bytes(&path.0));
        fs::create_dir_all(file.parent().unwrap_or(work_tree))?;
        fs::write(&file, content)?;
    }
    Ok(())
}

fn add_alternate(directory: &Path, mut objects: PathBuf) -> io::Result<()> {
    fs::create_dir(directory.join("info"))?;
    if has_shared_pack(&objects)? {
        let view = std::path::absolute(directory.join("view"))?;
        pack_view::create(&objects, &view)?;
        objects = view;
    }
    fs::write(directory.join("info/alternates"), objects.as_os_str().as_bytes())
}

/// Follows no symlinks. What a failure leaves is removed at the next startup.
pub(super) fn remove(directory: &Path) {
    // A dropped git may still be running. It cannot add files to a renamed directory.
    let renamed = directory.with_extension("removed");
    let path = if fs::rename(directory, &renamed).is_ok() { &renamed } else { directory };
    let _ = fs::remove_dir_all(path);
}
