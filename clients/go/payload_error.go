package waljet

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// A PayloadError says that a payload does not fit the handler's type, or that its method Validate has refused it. It is
// the reason of a [RejectedError]. Its text has no value of the payload, because that text is stored and logged.
type PayloadError struct {
	// Err is the error of encoding/json or of Validate. Its text may have values.
	Err error

	text string
}

func (e *PayloadError) Error() string { return e.text }
func (e *PayloadError) Unwrap() error { return e.Err }

func misfit[T any](payload []byte, err error) *PayloadError {
	// The methods of types such as time.Time quote parts of the value, so their words cannot be shown.
	problem := fmt.Sprintf("a value is refused with an error of type %T", err)
	if !json.Valid(payload) {
		problem = "it is not JSON"
	} else if wrongType, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		// For a number, Value goes on with its digits.
		kind, _, _ := strings.Cut(wrongType.Value, " ")
		place := cmp.Or(withoutKeys(wrongType.Field, reflect.TypeFor[T]()), "it")
		problem = fmt.Sprintf("%s has a JSON %s, which is no value of type %v", place, kind, wrongType.Type)
	} else if name := refusedField[T](payload); name != "" {
		problem = fmt.Sprintf("in %s, %s", name, problem)
	}
	return &PayloadError{err, fmt.Sprintf("the payload does not fit %v: %s", reflect.TypeFor[T](), problem)}
}

// withoutKeys keeps the fields of structs in a path of encoding/json. It stops at a map, whose keys are data.
func withoutKeys(path string, kind reflect.Type) string {
	var names []string
	for part := range strings.SplitSeq(path, ".") {
		for kind.Kind() == reflect.Pointer {
			kind = kind.Elem()
		}
		if kind.Kind() == reflect.Slice || kind.Kind() == reflect.Array {
			kind = kind.Elem()
			continue
		}
		if kind.Kind() != reflect.Struct {
			break
		}
		fields := reflect.VisibleFields(kind)
		n := slices.IndexFunc(fields, func(field reflect.StructField) bool {
			return field.IsExported() && strings.EqualFold(nameInJSON(field), part)
		})
		if n < 0 {
			break
		}
		names, kind = append(names, nameInJSON(fields[n])), fields[n].Type
	}
	return strings.Join(names, ".")
}

func nameInJSON(field reflect.StructField) string {
	name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
	return cmp.Or(name, field.Name)
}

// refusedField tries each member of the payload alone. It names none for a map, whose keys are data.
func refusedField[T any](payload []byte) string {
	kind := reflect.TypeFor[T]()
	if kind.Kind() == reflect.Pointer {
		kind = kind.Elem()
	}
	_, readsItself := reflect.New(kind).Interface().(json.Unmarshaler)
	var members map[string]json.RawMessage
	if kind.Kind() != reflect.Struct || readsItself || json.Unmarshal(payload, &members) != nil {
		return ""
	}
	for _, name := range slices.Sorted(maps.Keys(members)) {
		alone, _ := json.Marshal(map[string]json.RawMessage{name: members[name]})
		if json.Unmarshal(alone, new(T)) != nil {
			return name
		}
	}
	return ""
}

func invalidPayload[T any](payload []byte, err error) *PayloadError {
	return &PayloadError{err, fmt.Sprintf("the payload is no valid %v: %s", reflect.TypeFor[T](), withoutValues(err.Error(), payload))}
}

// withoutValues hides each text and number of the payload, as the verbs %v and %q would print it.
func withoutValues(text string, payload []byte) string {
	var tree any
	decoder := json.NewDecoder(bytes.NewReader(payload))
	decoder.UseNumber()
	// The payload is valid JSON or empty.
	_ = decoder.Decode(&tree)
	spellings := spellingsOf(tree, nil)
	// A short value may be a part of a long one.
	slices.SortFunc(spellings, func(a, b string) int { return cmp.Or(len(b)-len(a), strings.Compare(a, b)) })
	for _, value := range slices.Compact(spellings) {
		text = hide(text, value)
	}
	return text
}

func spellingsOf(tree any, found []string) []string {
	switch node := tree.(type) {
	case string:
		quoted := strconv.Quote(node)
		return append(found, node, quoted[1:len(quoted)-1])
	case json.Number:
		float, _ := node.Float64()
		return append(found, string(node), fmt.Sprint(float))
	case []any:
		for _, item := range node {
			found = spellingsOf(item, found)
		}
	case map[string]any:
		for _, member := range node {
			found = spellingsOf(member, found)
		}
	}
	return found
}

// hide leaves a short value alone where it is part of a longer word, or a value "a" would spoil each sentence.
func hide(text, value string) string {
	const longestByChance = 3
	if strings.TrimSpace(value) == "" {
		return text
	}
	var result strings.Builder
	for {
		before, after, isFound := strings.Cut(text, value)
		result.WriteString(before)
		if !isFound {
			return result.String()
		}
		left, _ := utf8.DecodeLastRuneInString(result.String())
		right, _ := utf8.DecodeRuneInString(after)
		if len(value) <= longestByChance && (unicode.IsLetter(left) || unicode.IsLetter(right)) {
			result.WriteString(value)
		} else {
			result.WriteString("***")
		}
		text = after
	}
}
