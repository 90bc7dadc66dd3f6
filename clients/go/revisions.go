package waljet

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"

	"example.com/waljet/internal/protocol"
)

var upgradeHint = upgradeTo("0.3.0")

var releases = map[int]string{protocol.RevisionOfHandlerRules: "0.4.0", protocol.RevisionOfJobs: "0.5.0"}

func upgradeTo(release string) string {
	return "upgrade all dispatchers to waljet " + release + ", and run `waljet init` for this database"
}

// revisions knows what a worker needs from its dispatcher. An older one ignores unknown options without a word.
type revisions struct {
	log *slog.Logger
	// needs has the revision for each option that the user has set.
	needs          map[string]int
	retriesDefault bool
	isOld          bool

	warnAboutDefault, warnAboutRetryLater sync.Once
}

func newRevisions(settings workerSettings, offers []protocol.Offer, log *slog.Logger) *revisions {
	needs := map[string]int{}
	note := func(option string, isSet bool, revision int) {
		if isSet {
			needs[option] = max(needs[option], revision)
		}
	}
	note("MaxSilence", settings.maxSilence != defaultSilence, protocol.RevisionOfSilence)
	note("Fair", settings.isFair, protocol.RevisionOfLimits)
	note("RetryFor", settings.retryFor != 0, protocol.RevisionOfLimits)
	for _, offer := range offers {
		note("Rate", offer.Rate != "", protocol.RevisionOfLimits)
		note("MaxRunning", offer.MaxRunning != 0, protocol.RevisionOfLimits)
		note("Group", offer.Group != 0, protocol.RevisionOfGroups)
		note("PerTenant", offer.Per != "", protocol.RevisionOfLimits)
		note("Rate", strings.HasSuffix(offer.Rate, "/d"), protocol.RevisionOfHandlerRules)
		note("Burst", offer.Burst != 0, protocol.RevisionOfHandlerRules)
		note("Limit", offer.Limit != "", protocol.RevisionOfHandlerRules)
		note("RetryFor", offer.RetryForMS != 0, protocol.RevisionOfHandlerRules)
		note("Attempts", offer.Attempts != 0, protocol.RevisionOfHandlerRules)
		note("Backoff", offer.BackoffMS != 0, protocol.RevisionOfJobs)
		note("OnDead", offer.OnDead != "", protocol.RevisionOfJobs)
	}
	return &revisions{log: log, needs: needs, retriesDefault: settings.retryFor == 0 && settings.attempts == 0}
}

// checkReply returns the error with which the worker has to end, if it cannot work with this dispatcher.
func (r *revisions) checkReply(revision int) error {
	r.isOld = revision < protocol.RevisionOfLimits
	var unknown []string
	var newest int
	for option, needed := range r.needs {
		if revision < needed {
			unknown = append(unknown, option)
			newest = max(newest, needed)
		}
	}
	if len(unknown) > 0 {
		slices.Sort(unknown)
		options, release := strings.Join(unknown, ", "), cmp.Or(releases[newest], "0.3.0")
		return &SetupError{
			Err: fmt.Errorf("it needs the dispatcher of waljet %s for %s, but the one that has answered is older, or "+
				"has an older schema", release, options),
			Hint: upgradeTo(release) + "; or do without " + options,
		}
	}
	if r.isOld && r.retriesDefault {
		r.warnAboutDefault.Do(func() {
			r.log.Warn(fmt.Sprintf("the dispatcher does not know RetryFor, so an event is a dead letter after %d attempts, "+
				"and not after 3 days; %s, or set Attempts", defaultAttempts, upgradeHint))
		})
	}
	return nil
}

func (r *revisions) checkAnswer(answer protocol.Answer) {
	if r.isOld && answer.Outcome == protocol.RetryLater {
		r.warnAboutRetryLater.Do(func() {
			r.log.Warn("the dispatcher does not know RetryLater, so it counts an attempt and chooses the time; " + upgradeHint)
		})
	}
}
