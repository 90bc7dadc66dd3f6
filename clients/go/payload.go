package waljet

// This file reads a payload into a type of Go, without changing a value of it.

import (
	"bytes"
	"encoding/json"
	"reflect"
	"regexp"
	"strconv"
	"strings"
)

// A float64 keeps every integer of up to 15 digits.
var longNumber = regexp.MustCompile(`[0-9]{16}`)

// unmarshal is like json.Unmarshal. But where that would round an integer for a value of type any, such as an id of 64
// bits, this function stores a json.Number.
func unmarshal[T any](payload []byte, into *T) error {
	if err := json.Unmarshal(payload, into); err != nil || !longNumber.Match(payload) {
		return err
	}
	var exact T
	decoder := json.NewDecoder(bytes.NewReader(payload))
	decoder.UseNumber()
	if err := decoder.Decode(&exact); err != nil {
		return err
	}
	restoreIntegers(reflect.ValueOf(into).Elem(), reflect.ValueOf(&exact).Elem(), 0)
	return nil
}

// restoreIntegers walks through two readings of one payload. A method UnmarshalJSON can make any shape, also a cycle.
func restoreIntegers(rounded, exact reflect.Value, depth int) {
	const deepest = 200
	if !rounded.IsValid() || !exact.IsValid() || rounded.Type() != exact.Type() || depth > deepest {
		return
	}
	switch rounded.Kind() {
	case reflect.Interface:
		if rounded.CanSet() && wasRounded(rounded.Interface(), exact.Interface()) {
			rounded.Set(exact)
		} else {
			restoreIntegers(rounded.Elem(), exact.Elem(), depth+1)
		}
	case reflect.Pointer:
		// The same pointer leads to something shared, such as a time zone.
		if rounded.Pointer() != exact.Pointer() {
			restoreIntegers(rounded.Elem(), exact.Elem(), depth+1)
		}
	case reflect.Slice, reflect.Array:
		for n := range min(rounded.Len(), exact.Len()) {
			restoreIntegers(rounded.Index(n), exact.Index(n), depth+1)
		}
	case reflect.Struct:
		if _, readsItself := reflect.New(rounded.Type()).Interface().(json.Unmarshaler); readsItself {
			return
		}
		for n := range rounded.NumField() {
			if field := rounded.Type().Field(n); field.IsExported() || field.Anonymous {
				restoreIntegers(rounded.Field(n), exact.Field(n), depth+1)
			}
		}
	case reflect.Map:
		if !rounded.CanInterface() || rounded.Pointer() == exact.Pointer() {
			return
		}
		for _, key := range rounded.MapKeys() {
			// A member of a map cannot be changed in its place.
			member := reflect.New(rounded.Type().Elem()).Elem()
			member.Set(rounded.MapIndex(key))
			restoreIntegers(member, exact.MapIndex(key), depth+1)
			rounded.SetMapIndex(key, member)
		}
	}
}

func wasRounded(rounded, exact any) bool {
	float, isFloat := rounded.(float64)
	number, isNumber := exact.(json.Number)
	return isFloat && isNumber && !strings.ContainsAny(string(number), ".eE") &&
		strconv.FormatFloat(float, 'f', -1, 64) != string(number)
}
