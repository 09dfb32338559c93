//! Opens the database on the real disk or on a simulated one.

use std::io;
use std::path::Path;

use redb::{BackendError, Database, DatabaseError, StorageBackend};
use weft_host::fs::{Handle, open_simulated};

/// Size of redb's page cache, which would otherwise hold the whole file. Data that is read
/// repeatedly is already in memory as the ledger.
const CACHE_SIZE_BYTES: usize = 1 << 20;

/// Opens or creates a redb database, like [`Database::create`], on the real disk or a simulated
/// one.
pub(super) fn create_database(path: &Path) -> Result<Database, DatabaseError> {
    match open_simulated(path, true) {
        Some(file) => Database::builder().create_with_backend(Backend(file?)),
        None => Database::builder().set_cache_size(CACHE_SIZE_BYTES).create(path),
    }
}

/// Opens an existing redb database, like [`Database::open`], on the real disk or a simulated one.
/// Verifies the checksum of every page.
pub(super) fn open_database(path: &Path) -> Result<Database, DatabaseError> {
    let mut builder = Database::builder();
    // A check after opening would come too late: redb would have marked a damaged file as open.
    builder.set_check_integrity_on_open(true);
    let Some(file) = open_simulated(path, false) else {
        return builder.set_cache_size(CACHE_SIZE_BYTES).open(path);
    };
    let file = file?;
    if file.len() == 0 {
        return Err(io::Error::from(io::ErrorKind::InvalidData).into());
    }
    builder.create_with_backend(Backend(file))
}

#[derive(Debug)]
struct Backend(Handle);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(length)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, bytes)?)
    }
}
