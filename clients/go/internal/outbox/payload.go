package outbox

import (
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"unicode/utf8"

	"example.com/waljet/internal/values"
)

// encoding/json has refused a cycle in what it writes. This ends the walk through one in a field that it hides.
const deepestValue = 200

var (
	jsonMarshaler = reflect.TypeFor[json.Marshaler]()
	textMarshaler = reflect.TypeFor[encoding.TextMarshaler]()
	protoMessage  = reflect.TypeFor[interface{ ProtoMessage() }]()

	errNoUTF8 = errors.New("it has a string that is no valid UTF-8; use a []byte for binary data")
)

// encode returns the payload as JSON. It refuses a value whose content encoding/json would lose.
func encode(eventType string, data any) (json.RawMessage, error) {
	payload, err := json.Marshal(data)
	if err != nil {
		return nil, err
	}
	if !utf8.Valid(payload) {
		return nil, errNoUTF8
	}
	return payload, checkKept(eventType, reflect.ValueOf(data), 0)
}

func checkKept(eventType string, value reflect.Value, depth int) error {
	if !value.IsValid() || depth > deepestValue || writesItself(value) {
		return nil
	}
	switch value.Kind() {
	case reflect.String:
		if !utf8.ValidString(value.String()) {
			// That depends on the data, so it must not fail the transaction.
			values.WarnOnce("a part of the data of %s is lost: %v", eventType, errNoUTF8)
		}
	case reflect.Pointer, reflect.Interface:
		return checkKept(eventType, value.Elem(), depth+1)
	case reflect.Slice, reflect.Array:
		if value.Type().Elem().Kind() == reflect.Uint8 {
			return nil
		}
		for n := range value.Len() {
			if err := checkKept(eventType, value.Index(n), depth+1); err != nil {
				return err
			}
		}
	case reflect.Map:
		for key, member := range value.Seq2() {
			if err := errors.Join(checkKept(eventType, key, depth+1), checkKept(eventType, member, depth+1)); err != nil {
				return err
			}
		}
	case reflect.Struct:
		return checkStruct(eventType, value, depth)
	}
	return nil
}

func checkStruct(eventType string, value reflect.Value, depth int) error {
	hasPublicField := false
	// These include the fields of embedded structs, as in JSON.
	for _, field := range reflect.VisibleFields(value.Type()) {
		member, err := value.FieldByIndexErr(field.Index)
		hasPublicField = hasPublicField || (field.IsExported() && !isFlattened(field))
		if err != nil || !field.IsExported() || isFlattened(field) || isLeftOut(value.Type(), field.Index) {
			continue
		}
		if err := checkKept(eventType, member, depth+1); err != nil {
			return err
		}
	}
	// A message of protobuf without fields has only the state of its library.
	if hasPublicField || value.IsZero() || reflect.PointerTo(value.Type()).Implements(protoMessage) {
		return nil
	}
	return fmt.Errorf("a %v would become {}, because it has no exported field; export its fields, or pass a pointer "+
		"if that has a method MarshalJSON", value.Type())
}

func isFlattened(field reflect.StructField) bool {
	kind := field.Type
	if kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	return field.Anonymous && kind.Kind() == reflect.Struct
}

// isLeftOut also looks at the embedded structs on the way to the field.
func isLeftOut(outer reflect.Type, index []int) bool {
	for n := range index {
		if outer.FieldByIndex(index[:n+1]).Tag.Get("json") == "-" {
			return true
		}
	}
	return false
}

func writesItself(value reflect.Value) bool {
	kind := value.Type()
	// encoding/json calls a method of the pointer only if the value has an address.
	if value.CanAddr() && kind.Kind() != reflect.Pointer && kind.Kind() != reflect.Interface {
		kind = reflect.PointerTo(kind)
	}
	return kind.Implements(jsonMarshaler) || kind.Implements(textMarshaler)
}
