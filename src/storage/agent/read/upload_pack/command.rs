//! Builds the git command for a read.

use std::ffi::OsString;
use std::path::Path;

use trued_git::GitCommand;
use trued_model::wire::read::{CloneFilter, ReadService};

use super::{Exchange, ReadOptions};
use crate::replica::store::ReplicaStore;

/// `settings` of the form `KEY=VALUE` override all others.
pub(super) fn build_command(
    store: &ReplicaStore,
    path: &Path,
    options: &ReadOptions,
    exchange: Exchange,
    settings: Vec<String>,
) -> GitCommand {
    let mut arguments: Vec<_> = settings.into_iter().flat_map(config_args).collect();
    if options.service == ReadService::UploadArchive {
        arguments.extend(["upload-archive".into(), ".".into()]);
    } else {
        arguments.extend(upload_pack_arguments(exchange, &options.filters));
    }
    let mut command = options.git(store).command(Some(path), arguments);
    for pattern in options.hidden_refs.patterns() {
        command = command.setting("transfer.hideRefs", pattern);
    }
    if let Some(protocol) = options.protocol {
        command = command.env("GIT_PROTOCOL", protocol.into());
    }
    if let Some(objects) = &options.staged_objects {
        command = command
            .env("GIT_OBJECT_DIRECTORY", objects.into())
            .env("GIT_ALTERNATE_OBJECT_DIRECTORIES", path.join("objects").into());
    }
    command
}

/// Builds the `upload-pack` arguments, overriding every setting that the repository's configuration
/// could change.
fn upload_pack_arguments(exchange: Exchange, filters: &[CloneFilter]) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = Vec::new();
    // Git's 5 s would be too late for Node.js, whose idle timeout is also 5 s.
    arguments.extend(config_args("uploadpack.keepAlive=2".to_owned()));
    arguments.extend(config_args("uploadpack.allowAnySHA1InWant=true".to_owned()));
    arguments.extend(config_args(format!("uploadpack.allowFilter={}", !filters.is_empty())));
    arguments.extend(config_args("uploadpackfilter.allow=false".to_owned()));
    for filter in filters {
        arguments.extend(config_args(format!("uploadpackfilter.{filter}.allow=true")));
    }
    arguments.extend(["upload-pack".into(), "--strict".into(), "--stateless-rpc".into()]);
    if exchange == Exchange::Advertisement {
        arguments.push("--http-backend-info-refs".into());
    }
    arguments.push(".".into());
    arguments
}

fn config_args(setting: String) -> [OsString; 2] {
    ["-c".into(), setting.into()]
}
