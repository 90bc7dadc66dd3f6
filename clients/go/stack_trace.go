package waljet

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

// stackOf returns the stack trace of a panic, or what an error adds to its text for the verb %+v. Errors of the standard
// library know no stack, and packages such as github.com/pkg/errors print theirs in that way.
func stackOf(err error) string {
	if panicked := (*PanicError)(nil); errors.As(err, &panicked) {
		return string(panicked.Stack)
	}
	var detailed interface {
		error
		fmt.Formatter
	}
	if !errors.As(err, &detailed) {
		return ""
	}
	stack := strings.TrimPrefix(fmt.Sprintf("%+v", detailed), detailed.Error())
	// It also has the texts of the wrapped errors. The limit ends a circle of them.
	for cause, n := error(detailed), 0; cause != nil && n < 100; cause, n = errors.Unwrap(cause), n+1 {
		stack = strings.ReplaceAll(stack, cause.Error(), withoutRowValues(cause))
	}
	return strings.TrimSpace(stack)
}

var (
	// A frame is a line with a function, and an indented one with its file.
	framePattern = regexp.MustCompile(`.+\n?(\t.*\n?)?`)
	dependency   = regexp.MustCompile(`\t.*(@v\d|/vendor/)`)
)

// fitted shortens a stack trace for the protocol. The frames of libraries go first, and those in the middle before
// those at the ends.
func fitted(stack string) string {
	const gap = "...\n"
	frames := framePattern.FindAllString(stack, -1)
	if len(stack) <= longestStack || len(frames) == 1 {
		return fmt.Sprintf("%.*s", longestStack, stack)
	}
	order, ranks := make([]int, len(frames)), make([]int, len(frames))
	for n, frame := range frames {
		order[n], ranks[n] = n, min(n, len(frames)-1-n)
		if dependency.MatchString(frame) || strings.Contains(frame, "\t"+standardLibrary()+"/") {
			ranks[n] += len(frames)
		}
	}
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Compare(ranks[a], ranks[b]) })
	room, isKept := longestStack-len(gap), make([]bool, len(frames))
	for _, n := range order {
		if size := len(frames[n]) + len(gap); size <= room {
			room, isKept[n] = room-size, true
		}
	}
	var text strings.Builder
	for n, frame := range frames {
		if isKept[n] {
			text.WriteString(frame)
		} else if n == 0 || isKept[n-1] {
			text.WriteString(gap)
		}
	}
	return text.String()
}

// standardLibrary returns the folder that its sources had when the program was built.
func standardLibrary() string {
	entry := reflect.ValueOf(errors.New).Pointer()
	file, _ := runtime.FuncForPC(entry).FileLine(entry)
	return path.Dir(path.Dir(file))
}
