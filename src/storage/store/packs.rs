//! Append-only checkpoints for bursts of writes. Ids are random, so each new row in a table rewrites a page or two. During
//! a burst, rows are compressed into blocks instead, which overlay the tables from then on.
//!
//! Rows are sharded by key. A checkpoint adds one block to each shard and merges at most one shard, so no step holds more
//! than a shard in memory. See docs/development/decisions/02-storage.md for the reasons and the cost.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use redb::{Database, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use zstd::bulk::{Compressor, Decompressor};

use super::StoreError;
use super::database::{self, PendingRows};
use super::log::{self, Row};

/// The database's format number once it has blocks. An older binary, which would overlook them, refuses this format.
pub(super) const FORMAT: u64 = 3;
/// The number of shards, which is part of the on-disk format.
pub(super) const SHARDS: u8 = 64;
/// The zstd level. Records are so much alike that more effort gains little.
const LEVEL: i32 = -1;

/// A block's shard, and the sequence number ("turn") of the checkpoint that wrote it.
type BlockKey = (u8, u64);
/// The table of blocks. A block is one zstd frame of writes in the log's encoding.
const BLOCKS: TableDefinition<BlockKey, &[u8]> = TableDefinition::new("packs");
/// A table with one row, which counts the checkpoints that have written blocks.
const TURNS: TableDefinition<(), u64> = TableDefinition::new("packs turns");

fn failed(error: impl Into<redb::Error>) -> StoreError {
    StoreError::redb("packed rows", error)
}

fn keys_of(shard: u8) -> RangeInclusive<BlockKey> {
    (shard, 0)..=(shard, u64::MAX)
}

fn blocks(database: &Database) -> Result<Option<ReadOnlyTable<BlockKey, &'static [u8]>>, StoreError> {
    match database.begin_read().map_err(failed)?.open_table(BLOCKS) {
        Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
        table => table.map(Some).map_err(failed),
    }
}

/// The shards that have blocks.
pub(super) fn packed(database: &Database) -> Result<BTreeSet<u8>, StoreError> {
    let Some(blocks) = blocks(database)? else { return Ok(BTreeSet::new()) };
    let first = |shard| blocks.range(keys_of(shard))?.next().map(|block| block.map(|_| shard)).transpose();
    (0..SHARDS).filter_map(|shard| first(shard).transpose()).collect::<Result<_, _>>().map_err(failed)
}

pub(super) fn shard_of(key: &[u8]) -> u8 {
    crc32fast::hash(key).to_le_bytes()[0] % SHARDS
}

/// The newest value of each row that is packed in this shard.
pub(super) fn read(database: &Database, shard: u8) -> Result<PendingRows, StoreError> {
    blocks(database)?.map_or_else(|| Ok(PendingRows::new()), |blocks| newest(&blocks, shard))
}

fn newest(
    blocks: &impl ReadableTable<BlockKey, &'static [u8]>,
    shard: u8,
) -> Result<PendingRows, StoreError> {
    let mut rows = PendingRows::new();
    let mut decompressor = Decompressor::new().map_err(failed)?;
    for block in blocks.range(keys_of(shard)).map_err(failed)? {
        let bytes = decompress(&mut decompressor, block.map_err(failed)?.1.value());
        let writes = bytes.and_then(|bytes| log::writes(&bytes));
        let writes = writes.ok_or_else(|| StoreError::Corrupt("packed rows fail their checksum".into()))?;
        rows.extend(writes.into_iter().map(|write| ((write.table, write.key), write.value)));
    }
    Ok(rows)
}

fn decompress(decompressor: &mut Decompressor, block: &[u8]) -> Option<Vec<u8>> {
    let size = zstd::zstd_safe::get_frame_content_size(block).ok()??;
    let mut bytes = Vec::new();
    bytes.try_reserve_exact(size.try_into().ok()?).ok()?;
    decompressor.decompress_to_buffer(block, &mut bytes).ok()?;
    Some(bytes)
}

/// Compresses rows into blocks, and reuses one zstd context and one buffer.
struct Packer(Compressor<'static>, Vec<u8>);

impl Packer {
    fn new() -> std::io::Result<Self> {
        let mut compressor = Compressor::new(LEVEL)?;
        compressor.include_checksum(true)?;
        Ok(Self(compressor, Vec::new()))
    }

    fn block(&mut self, rows: &[Row]) -> std::io::Result<Vec<u8>> {
        self.1.clear();
        for row in rows {
            log::add(&mut self.1, *row);
        }
        self.0.compress(&self.1)
    }
}

/// Appends rows as new blocks, which take precedence over all that the database holds.
pub(super) fn append(transaction: &WriteTransaction, rows: &[Row]) -> Result<(), StoreError> {
    if rows.is_empty() {
        return Ok(());
    }
    let mut turns = transaction.open_table(TURNS).map_err(failed)?;
    let turn = turns.get(()).map_err(failed)?.map_or(0, |turn| turn.value());
    turns.insert((), turn + 1).map_err(failed)?;
    let mut shards = vec![Vec::new(); SHARDS.into()];
    for row in rows {
        shards[usize::from(shard_of(row.1))].push(*row);
    }
    let mut packer = Packer::new().map_err(failed)?;
    let mut blocks = transaction.open_table(BLOCKS).map_err(failed)?;
    for (shard, rows) in (0..).zip(shards) {
        if !rows.is_empty() {
            blocks.insert((shard, turn), &packer.block(&rows).map_err(failed)?[..]).map_err(failed)?;
        }
        if turn % u64::from(SHARDS) == u64::from(shard) && has_doubled(&blocks, shard)? {
            merge(transaction, &mut blocks, (shard, turn))?;
        }
    }
    database::note(transaction, "format", &FORMAT.to_be_bytes())
}

/// Merges the shard whose turn came last, even if it has not doubled. That frees the space of its deleted rows.
pub(super) fn compact(database: &Database) -> Result<(), StoreError> {
    if packed(database)?.is_empty() {
        return Ok(());
    }
    database::write(database, |transaction| {
        let turns = transaction.open_table(TURNS).map_err(failed)?;
        let turn = turns.get(()).map_err(failed)?.map_or(0, |next| next.value().saturating_sub(1));
        let shard = (turn % u64::from(SHARDS)) as u8;
        merge(transaction, &mut transaction.open_table(BLOCKS).map_err(failed)?, (shard, turn))
    })
}

/// Replaces a shard's blocks by one.
fn merge(
    transaction: &WriteTransaction,
    blocks: &mut redb::Table<BlockKey, &'static [u8]>,
    (shard, turn): BlockKey,
) -> Result<(), StoreError> {
    let all = newest(&*blocks, shard)?;
    let (kept, removed): (Vec<_>, Vec<_>) =
        database::in_order(&all).into_iter().partition(|row| row.2.is_some());
    // A tombstone can be dropped once its row is deleted from the underlying table too.
    database::put(transaction, &removed)?;
    blocks.retain_in(keys_of(shard), |_, _| false).map_err(failed)?;
    let block = Packer::new().and_then(|mut packer| packer.block(&kept)).map_err(failed)?;
    blocks.insert((shard, turn), &block[..]).map(drop).map_err(failed)
}

/// Whether the blocks added since the last merge are at least as large as its result. Merging only then keeps the
/// amortised cost per row constant.
fn has_doubled(blocks: &impl ReadableTable<BlockKey, &'static [u8]>, shard: u8) -> Result<bool, StoreError> {
    let sizes = blocks.range(keys_of(shard)).map_err(failed)?.map(|block| Ok(block?.1.value().len()));
    let sizes = sizes.collect::<redb::Result<Vec<_>>>().map_err(failed)?;
    Ok(sizes.split_first().is_some_and(|(merged, since)| since.iter().sum::<usize>() >= *merged))
}

#[cfg(test)]
#[path = "packs_tests.rs"]
mod tests;
