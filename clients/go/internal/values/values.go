// Package values finds texts and times that would be accepted by the database, and then mean something else. All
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

// CheckConsumer refuses a name that cannot be stored, and warns of characters in it that nobody sees.
func CheckConsumer(name string) error {
	if err := checkLength("the name of the consumer", name, 200); err != nil {
		return err
	}
	if strings.ContainsRune(name, 0) {
		return fmt.Errorf("the name of the consumer is %.80q; expected one without the control character NUL", name)
	}
	if strings.ContainsFunc(name, unicode.IsControl) || strings.TrimFunc(name, isSpace) != name {
		WarnOnce("the name of the consumer, %.80q, has a control character, or white space at its ends. Each other "+
			"spelling is another consumer, which gets all events again", name)
	}
	return nil
}

// CheckPattern refuses the type of a handler that would miss the events that it was meant for.
func CheckPattern(pattern string) error {
	if err := checkLength("the type", pattern, 255); err != nil {
		return err
	}
	switch {
	case strings.ContainsFunc(pattern, unicode.IsControl):
		return fmt.Errorf("the type is %.80q; expected a text without a line break or another control character", pattern)
	case foreignWildcard.MatchString(pattern):
		return fmt.Errorf("the type is %.80q; the only wildcard is *, as in order.*", pattern)
	case missingPart.MatchString(pattern):
		return fmt.Errorf("the type is %.80q; expected a part on each side of the dot, as in order.*", pattern)
	case list.MatchString(pattern):
		return fmt.Errorf("the type is %.80q, which looks like a list; pass further types to waljet.AlsoOn. If one type "+
			"has such a character, write * in its place", pattern)
	}
	return CheckEnds("the type", pattern)
}

func checkLength(what, text string, mostBytes int) error {
	if text == "" || len(text) > mostBytes || !utf8.ValidString(text) {
		return fmt.Errorf("%s is %.80q; expected a text of 1 to %d bytes", what, text, mostBytes)
	}
	return nil
}

// CheckEnds refuses white space at the ends of a text.
func CheckEnds(what, text string) error {
	if strings.TrimFunc(text, isSpace) != text {
		return fmt.Errorf("%s is %.80q; expected a text without white space at its ends", what, text)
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

// WarnOfDelay warns of a number without a unit, and of a point in time that was given as a length of time.
func WarnOfDelay(what string, delay time.Duration) {
	if delay > 0 && delay < time.Millisecond {
		WarnOnce("%s is below a millisecond; a bare number counts nanoseconds, so write its unit, as in 3600 * time.Second", what)
	}
	if IsTimestamp(delay) {
		WarnOnce("%s looks like the time since 1970; expected a length of time, as from time.Until", what)
	}
}

// IsTimestamp reports whether this length of time, counted from 1970, ends near the present.
func IsTimestamp(delay time.Duration) bool {
	fromNow := time.Until(time.Unix(0, 0).Add(delay))
	return fromNow >= -year && fromNow <= 20*year
}

// CheckTime refuses a time that was made of a timestamp in the wrong unit.
func CheckTime(what string, at time.Time, repeats bool) error {
	const units = "time.Unix takes seconds, and time.UnixMilli takes milliseconds"
	at = at.UTC()
	if at.Year() >= 10_000 {
		return fmt.Errorf("%s is in the year %d, which is out of range; %s", what, at.Year(), units)
	}
	if !repeats && at.Year() == 1970 && at.After(time.Unix(0, 0)) {
		return fmt.Errorf("%s is in the year 1970; %s", what, units)
	}
	return nil
}
