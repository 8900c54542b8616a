//! Creates the tables of an LMDB file, and recognizes its format when it is opened.

use heed::types::Bytes as Raw;
use heed::{Database, Env, MdbError, WithoutTls};

use crate::store::buckets::Bucket;
use crate::store::checked::Format;
use crate::store::checked::summary::Summary;

/// The summary's key in LMDB's main database. Releases that know only format 1 open a table of this name first. LMDB
/// then fails with `MDB_INCOMPATIBLE`, before they can mistake the store for an empty one.
pub(super) const SUMMARY_KEY: &[u8] = b"alarm";

pub(super) type Table = Database<Raw, Raw>;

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
    let mut transaction = env.write_txn()?;
    for bucket in Bucket::ALL {
        let _: Table = env.create_database(&mut transaction, Some(&table_name(Format::V2, bucket)))?;
    }
    let main: Table = env.create_database(&mut transaction, None)?;
    main.put(&mut transaction, SUMMARY_KEY, &Summary::default().encode())?;
    transaction.commit()
}

/// Opens the tables without writing. A missing table is corruption, because a file has all of them from its creation.
pub(super) fn open(env: &Env<WithoutTls>) -> Result<Tables, heed::Error> {
    let transaction = env.read_txn()?;
    let open = |name: Option<&str>| env.open_database(&transaction, name)?.ok_or(heed::Error::Mdb(MdbError::NotFound));
    let main: Table = open(None)?;
    let is_v1 = main.get(&transaction, Bucket::Key.name().as_bytes())?.is_some();
    let format = if is_v1 { Format::V1 } else { Format::V2 };
    let buckets = Bucket::ALL.into_iter().map(|bucket| open(Some(&table_name(format, bucket))));
    let buckets = buckets.collect::<Result<_, _>>()?;
    // Keeps the handles valid after this transaction.
    transaction.commit()?;
    Ok(Tables { format, main, buckets })
}
