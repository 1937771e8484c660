//! Size-limited decompression of Avro blocks. Separate from the Avro validator, which is fuzzed without the compression
//! libraries.

use std::borrow::Cow;
use std::io::Read as _;

/// Maximum decompressed size of an Avro block. Most writers use 64 KiB blocks.
const MAX_BLOCK_BYTES: usize = 64 << 20;

pub(crate) fn decompress<'a>(codec: &[u8], block: &'a [u8]) -> Result<Cow<'a, [u8]>, &'static str> {
    let decompressed = match codec {
        b"null" => return Ok(Cow::Borrowed(block)),
        b"deflate" => miniz_oxide::inflate::decompress_to_vec_with_limit(block, MAX_BLOCK_BYTES).ok(),
        // Strip the four-byte CRC that Avro appends to each Snappy block, since it is not part of the compressed data.
        b"snappy" => block.split_last_chunk::<4>().and_then(|(compressed, _)| {
            snap::raw::decompress_len(compressed).ok().filter(|length| *length <= MAX_BLOCK_BYTES)?;
            snap::raw::Decoder::new().decompress_vec(compressed).ok()
        }),
        b"zstandard" => zstd::Decoder::new(block).ok().and_then(|decoder| {
            let mut bytes = Vec::new();
            let length = decoder.take(MAX_BLOCK_BYTES as u64 + 1).read_to_end(&mut bytes).ok()?;
            (length <= MAX_BLOCK_BYTES).then_some(bytes)
        }),
        _ => return Err("unknown Avro compression codec"),
    };
    decompressed.map(Cow::Owned).ok_or("an Avro block is corrupt or too large to decompress")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snappy_and_zstd_blocks_decompress_up_to_the_limit() {
        let snappy =
            |bytes: &[u8]| [snap::raw::Encoder::new().compress_vec(bytes).expect("compressed"), vec![0; 4]].concat();
        let zstandard = |bytes: &[u8]| zstd::encode_all(bytes, 1).expect("compressed");
        for (bytes, fits) in [(b"some values".to_vec(), true), (vec![0; MAX_BLOCK_BYTES + 1], false)] {
            for (codec, block) in [("snappy", snappy(&bytes)), ("zstandard", zstandard(&bytes))] {
                let decompressed = decompress(codec.as_bytes(), &block).ok();
                assert_eq!(decompressed.map(|decompressed| *decompressed == *bytes), fits.then_some(true), "{codec}");
            }
        }
    }
}
