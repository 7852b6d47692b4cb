// Loads the named cluster configurations that `meridian context` saves.

package meridian

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// contexts is the file that `meridian context` manages: named clusters, and the name of the current one.
type contexts struct {
	Current  string                  `toml:"current"`
	Contexts map[string]savedContext `toml:"contexts"`
}

// savedContext is a cluster's address and the credentials for it.
type savedContext struct {
	Cluster   string   `toml:"cluster"`
	Endpoints []string `toml:"endpoints"`
	Region    string   `toml:"region"`
	Tenant    string   `toml:"tenant"`
	credentialFiles
}

func (c savedContext) source() clusterSource {
	if c.Cluster != "" {
		return clusterSource{cluster: c.Cluster}
	}
	return clusterSource{endpoints: c.Endpoints}
}

func (c savedContext) credentials() credentials {
	return credentials{credentialFiles: c.credentialFiles}
}

func (c contexts) get(name string) (*savedContext, error) {
	if found, ok := c.Contexts[name]; ok {
		return &found, nil
	}
	available := "none"
	if len(c.Contexts) > 0 {
		available = strings.Join(slices.Sorted(maps.Keys(c.Contexts)), ", ")
	}
	return nil, settingsError("context %s does not exist; available contexts: %s (create one with `meridian context create`)", name, available)
}

// loadContexts reads the user's contexts. A missing file counts as empty.
func loadContexts(getenv func(string) string) (contexts, error) {
	// The XDG specification says to ignore relative paths.
	dir := getenv("XDG_CONFIG_HOME")
	if !filepath.IsAbs(dir) {
		home := getenv("HOME")
		if !filepath.IsAbs(home) {
			return contexts{}, nil
		}
		dir = filepath.Join(home, ".config")
	}
	path := filepath.Join(dir, "meridian", "contexts.toml")
	text, err := readPrivateFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return contexts{}, nil
	}
	if err != nil {
		return contexts{}, err
	}
	var all contexts
	meta, err := toml.Decode(text, &all)
	if err != nil {
		return contexts{}, settingsError("%s: %v", path, err)
	}
	// Reject unknown keys, so that a typo is not silently ignored.
	if unknown := meta.Undecoded(); len(unknown) > 0 {
		return contexts{}, settingsError("%s: unknown key %s", path, unknown[0])
	}
	return all, nil
}

// readPrivateFile reads a file, and fails if other users have access to it.
func readPrivateFile(path string) (string, error) {
	info, err := os.Stat(path)
	if err != nil {
		return "", fileError(path, err)
	}
	if isExposed(path, info) {
		return "", settingsError("%s is readable by other users (mode %03o); run chmod 600 %s", path, info.Mode().Perm(), path)
	}
	bytes, err := os.ReadFile(path)
	if err != nil {
		return "", fileError(path, err)
	}
	return decodeText(bytes), nil
}

func fileError(path string, err error) *Error {
	if inner, ok := errors.AsType[*fs.PathError](err); ok {
		err = inner.Err
	}
	e := settingsError("%s: %v", path, err)
	e.cause = err
	return e
}

// decodeText strips a byte order mark, and decodes UTF-16 if the mark indicates it.
func decodeText(bytes []byte) string {
	text, _, err := transform.Bytes(unicode.BOMOverride(transform.Nop), bytes)
	if err != nil {
		return string(bytes)
	}
	return string(text)
}
