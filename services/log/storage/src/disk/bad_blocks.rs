//! Reads around unreadable sectors, so that they count as corrupt data and not as a failed disk.

use std::io;

use nix::errno::Errno;

use crate::aligned::BLOCK_BYTES;

/// Replaces unreadable bytes. It is not zero, because zeros look like space that was never written.
const UNREADABLE_BYTE: u8 = 0xff;

/// Fills `buf` from `byte_offset` with `read`. Blocks that the medium cannot return are filled with invalid data.
pub(crate) fn read_around_bad_blocks(
    buf: &mut [u8],
    byte_offset: u64,
    read: &dyn Fn(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    match read(buf, byte_offset) {
        Err(error) if is_media_error(&error) && buf.len() <= BLOCK_BYTES => {
            buf.fill(UNREADABLE_BYTE);
            Ok(())
        }
        Err(error) if is_media_error(&error) => {
            let middle = buf.len().div_ceil(BLOCK_BYTES) / 2 * BLOCK_BYTES;
            let (first_half, second_half) = buf.split_at_mut(middle);
            read_around_bad_blocks(first_half, byte_offset, read)?;
            read_around_bad_blocks(second_half, byte_offset + middle as u64, read)
        }
        result => result,
    }
}

/// Besides EIO, Linux reports medium errors as ENODATA, and failed integrity checks as EILSEQ or EBADMSG.
fn is_media_error(error: &io::Error) -> bool {
    let codes = [Errno::EIO, Errno::ENODATA, Errno::EILSEQ, Errno::EBADMSG];
    error.raw_os_error().is_some_and(|code| codes.contains(&Errno::from_raw(code)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loses_only_the_unreadable_block() {
        let read_failing_with = |errno: Errno| {
            let mut buf = vec![0; 5 * BLOCK_BYTES];
            let result = read_around_bad_blocks(&mut buf, 0, &|part, start| {
                part.fill(1);
                let is_bad = (start..start + part.len() as u64).contains(&(3 * BLOCK_BYTES as u64 + 512));
                if is_bad { Err(errno.into()) } else { Ok(()) }
            });
            result.map(|()| buf.into_iter().step_by(BLOCK_BYTES).collect::<Vec<u8>>())
        };
        assert_eq!(read_failing_with(Errno::EIO).unwrap(), [1, 1, 1, UNREADABLE_BYTE, 1]);
        assert!(read_failing_with(Errno::EMFILE).is_err());
    }
}
