package typed

import (
	"bytes"
	"encoding/base64"
	"errors"
	"slices"
	"testing"
	"uuid"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
)

func TestCutID(t *testing.T) {
	guid := uuid.MustParse("01020304-0506-0708-090a-0b0c0d0e0f10")
	for _, row := range []struct {
		data []byte
		id   schemaID
		rest string
		err  error
	}{
		{data: []byte{0, 0, 0, 1, 2, 'x'}, id: schemaID{number: 258}, rest: "x"},
		{data: []byte{0, 0, 0, 0, 1}, id: schemaID{number: 1}},
		{data: slices.Concat([]byte{1}, guid[:], []byte("x")), id: schemaID{guid: guid}, rest: "x"},
		{data: nil, err: errNoID},
		{data: []byte("{}"), err: errNoID},
		{data: []byte{0, 0, 0, 1}, err: errInvalidID},
		{data: []byte{0, 0, 0, 0, 0}, err: errInvalidID},
		{data: guid[:], err: errInvalidID},
	} {
		if id, rest, err := cutID(row.data); id != row.id || string(rest) != row.rest || !errors.Is(err, row.err) {
			t.Errorf("cutID(%v) = %v, %q, %v", row.data, id, rest, err)
		}
	}
}

func TestMessageIndexEncoding(t *testing.T) {
	for _, row := range []struct {
		indexes []int64
		encoded []byte
	}{{[]int64{0}, []byte{0}}, {[]int64{1}, []byte{2, 2}}, {[]int64{1, 0}, []byte{4, 2, 0}}, {[]int64{64}, []byte{2, 0x80, 1}}} {
		if encoded := appendIndexes(nil, row.indexes); !bytes.Equal(encoded, row.encoded) {
			t.Errorf("%v is encoded as %v", row.indexes, encoded)
		}
		if indexes, rest, err := cutIndexes(append(row.encoded, 'x')); !slices.Equal(indexes, row.indexes) || string(rest) != "x" || err != nil {
			t.Errorf("cutIndexes(%v) = %v, %q, %v", row.encoded, indexes, rest, err)
		}
	}
	for _, malformed := range [][]byte{{}, {1}, {4, 2}, {2, 1}, {0x80}, {0xfe, 0xff, 0xff, 0xff, 0x7f}} {
		if indexes, _, err := cutIndexes(malformed); err == nil {
			t.Errorf("%v was accepted as %v", malformed, indexes)
		}
	}
}

func TestMessageIndexesByName(t *testing.T) {
	message := func(name string, nested ...*descriptorpb.DescriptorProto) *descriptorpb.DescriptorProto {
		return &descriptorpb.DescriptorProto{Name: &name, NestedType: nested}
	}
	for _, row := range []struct {
		pkg, message string
		indexes      []int64
	}{
		{"shop.v1", "shop.v1.Order", []int64{1}},
		{"shop.v1", "shop.v1.Order.Line", []int64{1, 1}},
		{"", "Refund", []int64{0}},
		{"shop.v1", "Order", nil},
		{"shop.v1", "shop.v2.Order", nil},
		{"shop.v1", "shop.v1.Line", nil},
	} {
		descriptor, err := proto.Marshal(&descriptorpb.FileDescriptorProto{
			Package: &row.pkg, MessageType: []*descriptorpb.DescriptorProto{message("Refund"), message("Order", message("Note"), message("Line"))},
		})
		if err != nil {
			t.Fatal(err)
		}
		indexes, err := messageIndexes(base64.StdEncoding.EncodeToString(descriptor), row.message)
		if !slices.Equal(indexes, row.indexes) || (err == nil) != (row.indexes != nil) {
			t.Errorf("%s in package %q: %v, %v", row.message, row.pkg, indexes, err)
		}
	}
}
