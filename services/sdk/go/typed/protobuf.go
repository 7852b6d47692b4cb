// Implements the Protobuf format, and maps between message names and the message indexes of the wire format.

package typed

import (
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"

	"meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// Protobuf returns the format of a generated message type, such as *shoppb.Order. The schema is the message's .proto file. Each file that
// it imports is registered under its import path, except for google/protobuf/*.
func Protobuf[T proto.Message]() Format[T] { return protobufFormat[T]{} }

type protobufFormat[T proto.Message] struct{}

func (protobufFormat[T]) Schema() (Schema, error) {
	var zero T
	if any(zero) == nil {
		return Schema{}, errors.New("typed.Protobuf needs a generated message type, such as *shoppb.Order, not an interface")
	}
	message := zero.ProtoReflect().Descriptor()
	file, err := importOf(message.ParentFile(), map[string]Import{})
	return Schema{Format: meridianv1.SchemaFormat_SCHEMA_FORMAT_PROTOBUF, Text: file.Text, Imports: file.Imports, Message: string(message.FullName())}, err
}

func (protobufFormat[T]) Append(buffer []byte, value T) ([]byte, error) {
	return proto.MarshalOptions{}.MarshalAppend(buffer, value)
}

func (protobufFormat[T]) Decoder(*meridianv1.GetSchemaResponse) (func([]byte) (T, error), error) {
	var zero T
	messageType := zero.ProtoReflect().Type()
	return func(payload []byte) (T, error) {
		value := messageType.New().Interface().(T)
		return value, proto.Unmarshal(payload, value)
	}, nil
}

// importOf converts a file and its imports. known holds the files that are already converted, by path.
func importOf(file protoreflect.FileDescriptor, known map[string]Import) (Import, error) {
	if converted, isKnown := known[file.Path()]; isKnown {
		return converted, nil
	}
	if file.IsPlaceholder() {
		return Import{}, fmt.Errorf("%s is not linked into this program under that path: generate it with the path by which it is imported", file.Path())
	}
	descriptor, err := proto.MarshalOptions{Deterministic: true}.Marshal(protodesc.ToFileDescriptorProto(file))
	if err != nil {
		return Import{}, err
	}
	converted := Import{Name: file.Path(), Text: base64.StdEncoding.EncodeToString(descriptor)}
	for i := range file.Imports().Len() {
		imported := file.Imports().Get(i).FileDescriptor
		if strings.HasPrefix(imported.Path(), "google/protobuf/") {
			continue
		}
		dependency, err := importOf(imported, known)
		if err != nil {
			return Import{}, err
		}
		converted.Imports = append(converted.Imports, dependency)
	}
	known[file.Path()] = converted
	return converted, nil
}

// messageIndexes returns the position of a message in a serialized schema, outermost message first. The registry's copy of a file decides
// the position, because it may list the messages in another order than the generated code.
func messageIndexes(serialized, message string) ([]int64, error) {
	descriptor, err := base64.StdEncoding.DecodeString(serialized)
	file := &descriptorpb.FileDescriptorProto{}
	if err == nil {
		err = proto.Unmarshal(descriptor, file)
	}
	if err != nil {
		return nil, fmt.Errorf("the registry returned an invalid descriptor: %w", err)
	}
	missing := fmt.Errorf("the schema has no message %s", message)
	path, isInPackage := strings.CutPrefix(message, file.GetPackage()+".")
	if !isInPackage && file.GetPackage() != "" {
		return nil, missing
	}
	var indexes []int64
	candidates := file.GetMessageType()
	for name := range strings.SplitSeq(path, ".") {
		index := slices.IndexFunc(candidates, func(candidate *descriptorpb.DescriptorProto) bool { return candidate.GetName() == name })
		if index < 0 {
			return nil, missing
		}
		indexes, candidates = append(indexes, int64(index)), candidates[index].GetNestedType()
	}
	return indexes, nil
}
