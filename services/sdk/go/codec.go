// Compresses and decompresses the records of a batch.

package meridian

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"fmt"
	"io"
	"sync"

	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
)

// Codec is a compression codec for batches.
type Codec int

const (
	// LZ4 is fast, and is the default.
	LZ4 Codec = iota
	// Uncompressed suits events that are already compressed or encrypted.
	Uncompressed
	Gzip
	Snappy
	Zstd
)

// codecIDs maps each codec to its value in a batch's attributes.
var codecIDs = map[Codec]int16{Uncompressed: 0, Gzip: 1, Snappy: 2, LZ4: 3, Zstd: 4}

// Size limit of a batch, both as sent and after decompression.
const maxBatchBytes = 8 << 20

var (
	gzipWriters = sync.Pool{New: func() any { return gzip.NewWriter(nil) }}
	lz4Writers  = sync.Pool{New: func() any {
		writer := lz4.NewWriter(nil)
		// Kafka's client and the nodes prefer independent 64 KiB blocks. The batch's checksum makes LZ4 checksums redundant.
		if err := writer.Apply(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false)); err != nil {
			panic(err)
		}
		return writer
	}}
	lz4Readers = sync.Pool{New: func() any { return lz4.NewReader(nil) }}
	// The zstd encoder and decoder are safe for concurrent use, and are created on first use.
	zstdWriter = sync.OnceValues(func() (*zstd.Encoder, error) {
		return zstd.NewWriter(nil, zstd.WithEncoderConcurrency(2), zstd.WithWindowSize(1<<20))
	})
	zstdReader = sync.OnceValues(func() (*zstd.Decoder, error) {
		return zstd.NewReader(nil, zstd.WithDecoderConcurrency(2), zstd.WithDecoderMaxMemory(maxBatchBytes))
	})
)

// compress compresses the records. The result may share memory with plain or scratch.
func (c Codec) compress(plain []byte, scratch *bytes.Buffer) ([]byte, error) {
	scratch.Reset()
	switch c {
	case Gzip:
		writer := gzipWriters.Get().(*gzip.Writer)
		defer gzipWriters.Put(writer)
		writer.Reset(scratch)
		return writeAndClose(writer, plain, scratch)
	case LZ4:
		writer := lz4Writers.Get().(*lz4.Writer)
		defer lz4Writers.Put(writer)
		writer.Reset(scratch)
		return writeAndClose(writer, plain, scratch)
	case Snappy:
		return s2.EncodeSnappy(nil, plain), nil
	case Zstd:
		writer, err := zstdWriter()
		if err != nil {
			return nil, err
		}
		return writer.EncodeAll(plain, scratch.AvailableBuffer()), nil
	default:
		return plain, nil
	}
}

func writeAndClose(writer io.WriteCloser, plain []byte, scratch *bytes.Buffer) ([]byte, error) {
	if _, err := writer.Write(plain); err != nil {
		return nil, err
	}
	if err := writer.Close(); err != nil {
		return nil, err
	}
	return scratch.Bytes(), nil
}

// decompress decodes a batch's records with the codec named in its attributes.
func decompress(attributes int16, compressed []byte) ([]byte, error) {
	switch attributes & 7 {
	case codecIDs[Uncompressed]:
		return compressed, nil
	case codecIDs[Gzip]:
		reader, err := gzip.NewReader(bytes.NewReader(compressed))
		if err != nil {
			return nil, err
		}
		return readAll(reader, len(compressed))
	case codecIDs[LZ4]:
		reader := lz4Readers.Get().(*lz4.Reader)
		defer lz4Readers.Put(reader)
		reader.Reset(bytes.NewReader(compressed))
		return readAll(reader, len(compressed))
	case codecIDs[Snappy]:
		return decodeSnappy(compressed)
	case codecIDs[Zstd]:
		reader, err := zstdReader()
		if err != nil {
			return nil, err
		}
		return reader.DecodeAll(compressed, nil)
	}
	return nil, fmt.Errorf("unknown compression codec %d", attributes&7)
}

// readAll reads up to maxBatchBytes. Most batches compress by 4:1 or less, and so need only one allocation.
func readAll(from io.Reader, compressed int) ([]byte, error) {
	into := bytes.NewBuffer(make([]byte, 0, min(4*compressed+512, maxBatchBytes+512)))
	if _, err := into.ReadFrom(io.LimitReader(from, maxBatchBytes+1)); err != nil {
		return nil, err
	}
	if into.Len() > maxBatchBytes {
		return nil, errTooLarge
	}
	return into.Bytes(), nil
}

var errTooLarge = fmt.Errorf("the decompressed size exceeds %d bytes", maxBatchBytes)

// Start of snappy-java's framing. Two version numbers and length-prefixed blocks follow it.
var javaSnappyMagic = []byte("\x82SNAPPY\x00")

const javaSnappyHeaderBytes = 16

func decodeSnappy(compressed []byte) ([]byte, error) {
	if !bytes.HasPrefix(compressed, javaSnappyMagic) || len(compressed) < javaSnappyHeaderBytes {
		return decodeSnappyBlock(nil, compressed)
	}
	var all []byte
	for rest := compressed[javaSnappyHeaderBytes:]; len(rest) > 0; {
		if len(rest) < 4 || uint64(len(rest)-4) < uint64(binary.BigEndian.Uint32(rest)) {
			return nil, io.ErrUnexpectedEOF
		}
		end := 4 + int(binary.BigEndian.Uint32(rest))
		var err error
		if all, err = decodeSnappyBlock(all, rest[4:end]); err != nil {
			return nil, err
		}
		rest = rest[end:]
	}
	return all, nil
}

func decodeSnappyBlock(before, block []byte) ([]byte, error) {
	length, err := s2.DecodedLen(block)
	if err != nil {
		return nil, err
	}
	if len(before)+length > maxBatchBytes {
		return nil, errTooLarge
	}
	plain, err := s2.Decode(nil, block)
	if len(before) == 0 {
		return plain, err
	}
	return append(before, plain...), err
}
