//! The formats of an export. All later versions must read them. Only an export with records has format 2.
//!
//! Numbers have 8 bytes, big-endian. A field is its length and its bytes.
//!
//! | part | content |
//! |---|---|
//! | start | [`MAGIC`], the format, the field of the kind |
//! | format 2: each record | 1, its shard, the fields of name and value; 0 follows the last one |
//! | each entity, by ascending key | 1, the fields of key and state, the time of its timer or 0 |
//! | end | 0, the number of entities, the number of shards |
//! | each shard | the fields of name and value, the epoch |
//! | checksum | the field of the SHA-256 of all earlier bytes |

use std::io;

use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};

use crate::error::TransferError;
use crate::key::MAX_KIND_LEN;
use crate::key::{Key, MAX_KEY_LEN, SHARDS};
use crate::store::records::MAX_NAME_LEN;
use crate::store::{Record, Row, TimedState};

const MAGIC: &[u8] = b"distribute-entities export\n";
const FORMAT: u64 = 1;
const FORMAT_WITH_RECORDS: u64 = 2;
const END: u64 = 0;
const ENTITY: u64 = 1;
const RECORD: u64 = 1;

/// Sizes in bytes. The limits are far above the values that a host writes.
const BUFFER_SIZE: usize = 256 << 10;
const MAX_STATE_SIZE: usize = 64 << 20;
const MAX_ROW_SIZE: usize = 1024;

type Result<T> = std::result::Result<T, TransferError>;

fn io_error(error: io::Error) -> TransferError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => TransferError::InvalidExport("it is incomplete".to_owned()),
        _ => TransferError::Io(error.to_string()),
    }
}

pub(super) struct Writer<'a> {
    output: BufWriter<&'a mut (dyn AsyncWrite + Send + Unpin)>,
    hash: Sha256,
    count: u64,
}

impl<'a> Writer<'a> {
    pub(super) fn new(output: &'a mut (dyn AsyncWrite + Send + Unpin)) -> Self {
        Self { output: BufWriter::with_capacity(BUFFER_SIZE, output), hash: Sha256::new(), count: 0 }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) async fn start(&mut self, kind: &str, has_records: bool) -> Result<()> {
        self.bytes(MAGIC).await?;
        self.number(if has_records { FORMAT_WITH_RECORDS } else { FORMAT }).await?;
        self.field(kind.as_bytes()).await
    }

    pub(super) async fn record(&mut self, record: &Record) -> Result<()> {
        self.number(RECORD).await?;
        self.number(record.shard.into()).await?;
        self.field(record.name.as_bytes()).await?;
        self.field(&record.value).await
    }

    pub(super) async fn end_records(&mut self) -> Result<()> {
        self.number(END).await
    }

    pub(super) async fn entity(&mut self, key: &Key, state: &[u8], due: Option<u64>) -> Result<()> {
        self.count += 1;
        self.number(ENTITY).await?;
        self.field(key.as_bytes()).await?;
        self.field(state).await?;
        self.number(due.unwrap_or(0)).await
    }

    pub(super) async fn finish(mut self, shards: &[Row]) -> Result<u64> {
        self.number(END).await?;
        self.number(self.count).await?;
        self.number(shards.len() as u64).await?;
        for shard in shards {
            self.field(shard.name.as_bytes()).await?;
            self.field(&shard.value).await?;
            self.number(shard.version).await?;
        }
        let checksum = self.hash.clone().finalize();
        self.field(&checksum).await?;
        self.output.flush().await.map_err(io_error)?;
        Ok(self.count)
    }

    async fn field(&mut self, bytes: &[u8]) -> Result<()> {
        self.number(bytes.len() as u64).await?;
        self.bytes(bytes).await
    }

    async fn number(&mut self, number: u64) -> Result<()> {
        self.bytes(&number.to_be_bytes()).await
    }

    async fn bytes(&mut self, bytes: &[u8]) -> Result<()> {
        self.hash.update(bytes);
        self.output.write_all(bytes).await.map_err(io_error)
    }
}

pub(super) struct Reader<'a> {
    input: BufReader<&'a mut (dyn AsyncRead + Send + Unpin)>,
    hash: Sha256,
    count: u64,
    last_key: Option<Key>,
    has_records: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(input: &'a mut (dyn AsyncRead + Send + Unpin)) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_SIZE, input),
            hash: Sha256::new(),
            count: 0,
            last_key: None,
            has_records: false,
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.count
    }

    pub(super) async fn start(&mut self, kind: &str) -> Result<()> {
        let invalid = |reason| Err(TransferError::InvalidExport(reason));
        let mut magic = [0; MAGIC.len()];
        self.fill(&mut magic).await?;
        if magic != MAGIC {
            return invalid("it is another kind of file, or was converted as text".to_owned());
        }
        let format = self.number(u64::MAX).await?;
        self.has_records = format == FORMAT_WITH_RECORDS;
        if format != FORMAT && !self.has_records {
            return invalid(format!("it has format {format}, but this version reads only formats 1 and 2"));
        }
        let found = self.text(MAX_KIND_LEN).await?;
        if found != kind {
            return invalid(format!("it has the kind {found:?} instead of {kind:?}"));
        }
        Ok(())
    }

    pub(super) async fn record(&mut self) -> Result<Option<Record>> {
        if !self.has_records || self.number(RECORD).await? == END {
            return Ok(None);
        }
        let shard = self.number((SHARDS - 1).into()).await? as u16;
        let name = self.text(MAX_NAME_LEN).await?;
        if !name.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(self.damaged());
        }
        Ok(Some(Record { shard, name, value: self.field(MAX_STATE_SIZE).await?.into() }))
    }

    pub(super) async fn entity(&mut self) -> Result<Option<(Key, TimedState)>> {
        if self.number(ENTITY).await? == END {
            return Ok(None);
        }
        let key = Key::from(self.text(MAX_KEY_LEN).await?);
        if self.last_key.replace(key.clone()).is_some_and(|last| last >= key) {
            return Err(self.damaged());
        }
        let state = self.field(MAX_STATE_SIZE).await?;
        let due = self.number(i64::MAX as u64).await?;
        self.count += 1;
        Ok(Some((key, TimedState { state: Some(state.into()), due: (due > 0).then_some(due) })))
    }

    /// Checks the whole input, and returns the rows of the shards.
    pub(super) async fn finish(&mut self) -> Result<Vec<Row>> {
        let count = self.number(u64::MAX).await?;
        let mut shards = Vec::new();
        for _ in 0..self.number(SHARDS.into()).await? {
            let name = self.text(MAX_ROW_SIZE).await?;
            let value = self.field(MAX_ROW_SIZE).await?.into();
            let version = self.number(i64::MAX as u64).await?;
            shards.push(Row { name, version, value });
        }
        let checksum = self.hash.clone().finalize();
        if self.field(checksum.len()).await? != checksum[..] || count != self.count {
            return Err(TransferError::InvalidExport("its checksum is wrong".to_owned()));
        }
        if self.input.read(&mut [0]).await.map_err(io_error)? > 0 {
            return Err(TransferError::InvalidExport(
                "it continues after its end; each kind needs its own file".to_owned(),
            ));
        }
        Ok(shards)
    }

    fn damaged(&self) -> TransferError {
        TransferError::InvalidExport(format!("it is damaged after {} keys", self.count))
    }

    async fn text(&mut self, max_len: usize) -> Result<String> {
        String::from_utf8(self.field(max_len).await?).map_err(|_| self.damaged())
    }

    async fn field(&mut self, max_len: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.number(max_len as u64).await? as usize];
        self.fill(&mut bytes).await?;
        Ok(bytes)
    }

    async fn number(&mut self, max: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.fill(&mut bytes).await?;
        Some(u64::from_be_bytes(bytes)).filter(|number| *number <= max).ok_or_else(|| self.damaged())
    }

    async fn fill(&mut self, bytes: &mut [u8]) -> Result<()> {
        self.input.read_exact(bytes).await.map_err(io_error)?;
        self.hash.update(bytes);
        Ok(())
    }
}
