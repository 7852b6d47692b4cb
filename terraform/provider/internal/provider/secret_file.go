// Writes, moves and removes the files that store API key secrets.

package provider

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// secretPrefix is the prefix of every API key's secret.
const secretPrefix = "mk_"

// secretFile writes an API key's secret to a file atomically.
type secretFile struct {
	path string
	temp *os.File
	// backUpOld saves the file's previous key with the suffix .old, because it may belong to another cluster.
	backUpOld bool
}

// openSecretFile checks that a secret can be written to path, before the key is issued. It refuses to overwrite anything but another key.
func openSecretFile(path string) (*secretFile, error) {
	old, err := os.ReadFile(path)
	if err == nil && len(old) > 0 && !strings.HasPrefix(string(old), secretPrefix) {
		return nil, fmt.Errorf("%s already exists and does not contain an API key. Use a different path, or move the existing file", path)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	// CreateTemp makes the file readable only by its owner.
	temp, err := os.CreateTemp(filepath.Dir(path), ".meridian-key-*")
	if err != nil {
		return nil, fmt.Errorf("%w. Check that the directory is writable", err)
	}
	return &secretFile{path: path, temp: temp}, nil
}

func (f *secretFile) commit(secret string) error {
	_, err := f.temp.WriteString(secret + "\n")
	if err = errors.Join(err, f.temp.Sync(), f.temp.Close()); err != nil {
		return err
	}
	if f.backUpOld {
		if err := os.Rename(f.path, f.path+".old"); err != nil {
			return err
		}
	}
	return os.Rename(f.temp.Name(), f.path)
}

// discard removes the temporary file, unless it was committed.
func (f *secretFile) discard() {
	_ = f.temp.Close()
	_ = os.Remove(f.temp.Name())
}

// keyIDInFile returns the ID of the API key in a file, or "" if the file contains none.
func keyIDInFile(path string) string {
	secret, _ := os.ReadFile(path)
	rest, isKey := strings.CutPrefix(string(secret), secretPrefix)
	id, _, isWhole := strings.Cut(rest, "_")
	if !isKey || !isWhole {
		return ""
	}
	return id
}

// removeSecretFile removes a revoked key's file, unless the file now contains another key.
func removeSecretFile(path, id string) {
	if keyIDInFile(path) == id {
		_ = os.Remove(path)
	}
}

// moveSecretFile moves a key's file if it is still at the old path. It never overwrites an existing file.
func moveSecretFile(from, to, id string) error {
	if from == "" || filepath.Clean(from) == filepath.Clean(to) || keyIDInFile(from) != id {
		return nil
	}
	if _, err := os.Lstat(to); !errors.Is(err, fs.ErrNotExist) {
		return errors.Join(err, fmt.Errorf("%s already exists. Use a different path, or move the existing file", to))
	}
	if err := os.MkdirAll(filepath.Dir(to), 0o700); err != nil {
		return err
	}
	return os.Rename(from, to)
}
