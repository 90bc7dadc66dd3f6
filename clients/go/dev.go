package waljet

import (
	"encoding/json"
	"os"
	"path/filepath"
)

// The command `waljet dev` removes this file when it ends.
const devSettings = ".waljet/settings.json"

// natsOfDev finds the NATS server of a `waljet dev` that runs in the current folder, or in a folder above it. It returns
// the URLs and the file that has them, or two empty strings.
func natsOfDev() (urls, file string) {
	folder, err := os.Getwd()
	if err != nil {
		return "", ""
	}
	for {
		var settings struct {
			NATSURL string `json:"nats_url"`
		}
		file = filepath.Join(folder, devSettings)
		text, err := os.ReadFile(file)
		if err == nil && json.Unmarshal(text, &settings) == nil && settings.NATSURL != "" {
			return settings.NATSURL, file
		}
		parent := filepath.Dir(folder)
		if parent == folder {
			return "", ""
		}
		folder = parent
	}
}
