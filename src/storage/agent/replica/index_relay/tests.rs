use std::fmt::Write as _;
use std::fs;

use super::*;
use crate::testing::fileserver::{ID, Origin, TestFileserver, git};

/// An upload, and the directory in which git has indexed it.
struct Lead {
    origin: Origin,
    upload: Vec<u8>,
    packs: PathBuf,
}

impl Lead {
    fn new(format: ObjectFormat, is_thin: bool, last_line: &str) -> Self {
        let origin = Origin::empty(format);
        let text = (0..40).fold(String::new(), |mut text, line| {
            writeln!(text, "line {line}").unwrap();
            text
        });
        let old = origin.commit(&text, None);
        let new = origin.commit(&(text + last_line), Some(&old));
        let revisions = if is_thin { format!("{new}\n^{old}\n") } else { format!("{new}\n") };
        let pack_objects = ["pack-objects", "-q", "--revs", "--thin", "--stdout"];
        let upload = git(&origin.path, &pack_objects, revisions.as_bytes());
        origin.git(&["index-pack", "--stdin", "--fix-thin", "--no-rev-index"], &upload);
        let packs = origin.path.join("objects/pack");
        assert_eq!(files(&packs)[1].1 != upload, is_thin);
        Self { origin, upload, packs }
    }

    async fn offer(&self) -> Vec<u8> {
        let uploaded = Some(ByteSize::from_usize(self.upload.len()));
        read_all(offer(&self.packs, uploaded).await.unwrap()).await
    }
}

fn files(directory: &Path) -> Vec<(String, Vec<u8>)> {
    let mut names = disk::list_names(directory).unwrap();
    names.sort();
    names.into_iter().map(|name| (name.clone(), fs::read(directory.join(name)).unwrap())).collect()
}

async fn read_all(mut reader: Reader) -> Vec<u8> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).await.unwrap();
    bytes
}

/// Returns the follower's files, which are none if it has returned the upload for git.
async fn follow(
    follower: &TestFileserver,
    format: ObjectFormat,
    upload: &[u8],
    offer: Option<Vec<u8>>,
) -> Vec<(String, Vec<u8>)> {
    let store = &follower.store;
    let packs = tempfile::tempdir().unwrap();
    let expected = store.index_inbox.expect(ID, "1-1");
    let deliver = async {
        let Some(offer) = offer else { return };
        store.index_inbox.deliver(ID, "1-1".into(), Box::new(Cursor::new(offer))).await.unwrap();
    };
    let adopt = async {
        let spool = Spool::fill(packs.path().to_owned(), upload, |_| Ok(())).await.unwrap();
        spool.adopt(expected, format, &store.space).await.unwrap()
    };
    let (unindexed, ()) = tokio::join!(adopt, deliver);

    let files = files(packs.path());
    assert_eq!(unindexed.is_some(), files.is_empty());
    if let Some(rest) = unindexed {
        assert_eq!(read_all(rest).await, upload[PackHeader::LEN..]);
    }
    files
}

#[tokio::test]
async fn follower_gets_the_files_that_git_wrote() {
    let follower = TestFileserver::start("beta").await;
    for format in [ObjectFormat::Sha1, ObjectFormat::Sha256] {
        for is_thin in [false, true] {
            let lead = Lead::new(format, is_thin, "new");
            let adopted = follow(&follower, format, &lead.upload, Some(lead.offer().await)).await;
            assert_eq!(adopted, files(&lead.packs), "{format} {is_thin}");
        }
    }
}

#[tokio::test]
async fn damaged_or_foreign_offer_leaves_the_upload_to_git() {
    let follower = TestFileserver::start("beta").await;
    let lead = Lead::new(ObjectFormat::Sha1, true, "new");
    let format = lead.origin.format;
    let good = lead.offer().await;
    let mut offers = vec![Lead::new(format, true, "old").offer().await];
    // Every field of the start, and then some bytes of each part.
    for at in [0, 7, 8, 16, 23, 27].into_iter().chain((28..good.len()).step_by(97)) {
        let mut flipped = good.clone();
        flipped[at] ^= 1;
        offers.extend([flipped, good[..at].to_vec()]);
    }
    for offer in offers {
        assert_eq!(follow(&follower, format, &lead.upload, Some(offer)).await, []);
    }
}

#[tokio::test]
async fn index_with_a_wrong_offset_and_a_valid_checksum_is_not_adopted() {
    let follower = TestFileserver::start("beta").await;
    let lead = Lead::new(ObjectFormat::Sha1, false, "new");
    let index_len = files(&lead.packs)[0].1.len();
    let mut offer = lead.offer().await;
    let start = offer.len() - index_len;
    let (index, checksum) = offer[start..].split_at_mut(index_len - 20);
    // The last offset precedes the pack's checksum.
    index[index_len - 41] ^= 1;
    checksum.copy_from_slice(&<sha1::Sha1 as sha1::Digest>::digest(&*index));
    assert_eq!(follow(&follower, lead.origin.format, &lead.upload, Some(offer)).await, []);
}

#[tokio::test]
async fn damaged_upload_is_left_to_git() {
    let follower = TestFileserver::start("beta").await;
    let lead = Lead::new(ObjectFormat::Sha1, false, "new");
    let mut flipped = lead.upload.clone();
    flipped[40] ^= 1;
    for upload in [&flipped, &lead.upload[..100], &lead.upload[..PackHeader::LEN]] {
        let offer = Some(lead.offer().await);
        assert_eq!(follow(&follower, lead.origin.format, upload, offer).await, []);
    }
}

#[tokio::test]
async fn follower_stops_waiting_for_a_silent_lead() {
    let follower = TestFileserver::start("beta").await;
    let lead = Lead::new(ObjectFormat::Sha1, false, "new");
    tokio::time::pause();
    assert_eq!(follow(&follower, lead.origin.format, &lead.upload, None).await, []);

    let late = follower.store.index_inbox.deliver(ID, "1-1".into(), Box::new(tokio::io::empty()));
    assert_eq!(late.await.unwrap_err().code, RpcErrorCode::NotFound);
}
