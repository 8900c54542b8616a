//! Creates the tables of an LMDB file, and recognizes its format when it is opened.

use heed::types::Bytes as Raw;
use heed::{CommitOrAbort, Database, Env, MdbError, WithoutTls};

use crate::store::buckets::Bucket;
use crate::store::checked::Format;
use crate::store::checked::summary::Summary;

/// The summary's key in LMDB's main database. Releases that know only format 1 open a table of this name first. LMDB
/// then fails with `MDB_INCOMPATIBLE`, before they can mistake the store for an empty one.
pub(super) const SUMMARY_KEY: &[u8] = b"alarm";

pub(super) type Table = Database<'static, Raw, Raw>;

pub(super) struct Tables {
    pub(super) format: Format,
    /// LMDB's unnamed database, which lists the tables.
    pub(super) main: Table,
    /// In the order of [`Bucket::ALL`].
    pub(super) buckets: Vec<Table>,
}

pub(super) fn table_name(format: Format, bucket: Bucket) -> String {
    match format {
        Format::V1 => bucket.name().to_owned(),
        Format::V2 => format!("2/{}", bucket.name()),
    }
}

/// Creates empty format 2 tables.
pub(super) fn create(env: &Env<WithoutTls>) -> Result<(), heed::Error> {
    let created = env.create_databases_and_commit(env.write_txn()?, |opener, transaction| {
        for bucket in Bucket::ALL {
            opener.create_database::<Raw, Raw>(transaction, Some(&table_name(Format::V2, bucket)))?;
        }
        let main = opener.create_database::<Raw, Raw>(transaction, None)?;
        main.put(transaction, SUMMARY_KEY, &Summary::default().encode())?;
        Ok(CommitOrAbort::<(), ()>::Commit(()))
    });
    created.map(CommitOrAbort::unwrap_commit)
}

/// Opens the tables without writing. A missing table is corruption, because a file has all of them from its creation.
pub(super) fn open(env: &Env<WithoutTls>) -> Result<Tables, heed::Error> {
    let mut format = Format::V2;
    // The commit keeps the handles valid after this transaction.
    let opened = env.open_databases_and_commit(env.read_txn()?, |opener, transaction| {
        let open = |name: Option<&str>| {
            opener.open_database::<Raw, Raw>(transaction, name)?.ok_or(heed::Error::Mdb(MdbError::NotFound))
        };
        let main = open(None)?;
        if main.get(transaction, Bucket::Key.name().as_bytes())?.is_some() {
            format = Format::V1;
        }
        let buckets = Bucket::ALL.map(|bucket| open(Some(&table_name(format, bucket))));
        Ok::<_, heed::Error>(CommitOrAbort::<_, ()>::Commit((main, buckets)))
    });
    let (main, buckets) = opened?.unwrap_commit();
    Ok(Tables { format, main, buckets: buckets.into_iter().collect::<Result<_, _>>()? })
}
