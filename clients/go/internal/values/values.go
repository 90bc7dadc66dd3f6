// Package values refuses texts and times that would be accepted by the database, and then mean something else. All
// libraries have the same rules, with the examples of clients/conformance/options.json.
package values

import (
	"fmt"
	"regexp"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"
)

const year = 365 * 24 * time.Hour

var (
	foreignWildcard = regexp.MustCompile(`(^|\.)[>#%](\.|$)`)
	// Behind a <, the name of a generic class can have commas and blanks.
	list        = regexp.MustCompile(`^[^<]*([,;|]|\.[^<]* [^<]*\.)`)
	missingPart = regexp.MustCompile(`^\.|^[^.]*\.$`)
)

// CheckName refuses a text that differs from the intended one only in characters that nobody sees.
func CheckName(what, text string, mostBytes int) error {
	switch {
	case text == "" || len(text) > mostBytes || !utf8.ValidString(text):
		return fmt.Errorf("%s is %.80q; expected a text of 1 to %d bytes", what, text, mostBytes)
	case strings.ContainsFunc(text, unicode.IsControl):
		return fmt.Errorf("%s is %.80q; expected a text without a line break or another control character", what, text)
	}
	return CheckEnds(what, text)
}

// CheckEnds refuses white space at the ends of a text.
func CheckEnds(what, text string) error {
	if strings.TrimFunc(text, isSpace) != text {
		return fmt.Errorf("%s is %.80q; expected a text without white space at its ends", what, text)
	}
	return nil
}

// CheckPattern refuses the type of a handler if it would match none of the events that it is meant for.
func CheckPattern(pattern string) error {
	if err := CheckName("the type", pattern, 255); err != nil {
		return err
	}
	switch {
	case foreignWildcard.MatchString(pattern):
		return fmt.Errorf("the type is %.80q; the only wildcard is *, as in order.*", pattern)
	case list.MatchString(pattern):
		return fmt.Errorf("the type is %.80q, which looks like a list; pass further types to waljet.AlsoOn. If one type "+
			"has such a character, write * in its place", pattern)
	case missingPart.MatchString(pattern):
		return fmt.Errorf("the type is %.80q; expected a part on each side of the dot, as in order.*", pattern)
	}
	return nil
}

// IsBlank reports whether a text has nothing but white space.
func IsBlank(text string) bool {
	return strings.TrimFunc(text, isSpace) == ""
}

func isSpace(r rune) bool {
	const byteOrderMark, zeroWidthSpace = '\ufeff', '\u200b'
	return unicode.IsSpace(r) || r == byteOrderMark || r == zeroWidthSpace
}

// CheckDelay refuses a number without a unit, and a point in time that was given as a length of time.
func CheckDelay(what string, delay time.Duration) error {
	if delay > 0 && delay < time.Millisecond {
		return fmt.Errorf("%s is %v, because a bare number counts nanoseconds; write its unit, as in %d * time.Second",
			what, delay, int64(delay))
	}
	if IsTimestamp(delay) {
		return fmt.Errorf("%s is %d years, which looks like the time since 1970; expected a length of time, as from time.Until",
			what, int64(delay/year))
	}
	return nil
}

// IsTimestamp reports whether this length of time, counted from 1970, ends near the present.
func IsTimestamp(delay time.Duration) bool {
	fromNow := time.Until(time.Unix(0, 0).Add(delay))
	return fromNow >= -year && fromNow <= 20*year
}

// CheckTime refuses a time that was made from a number in the wrong unit.
func CheckTime(what string, at time.Time) error {
	at = at.UTC()
	if (at.Year() == 1970 && at.After(time.Unix(0, 0))) || at.Year() >= 10_000 {
		return fmt.Errorf("%s is in the year %d, which is out of range; time.Unix takes seconds, and time.UnixMilli "+
			"takes milliseconds", what, at.Year())
	}
	return nil
}
